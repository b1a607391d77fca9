"""One example of each message, and its bytes as this protocol version first wrote them.

`python -m tests.support.wire.samples` writes the missing files. It never rewrites existing ones, because they show what
peers of that version send.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

from atoll.protocol import bulk_messages, codec
from atoll.protocol import messages as core
from atoll.protocol.base_model import Signature
from atoll.protocol.config import Length
from atoll.protocol.data_messages import (
    DataGranted,
    DataRequest,
    DataSet,
    Growth,
    LeaseRequest,
    Piece,
    Source,
    StreamWindow,
    UnreadableFile,
)
from atoll.protocol.declared_recipe import DeclaredRecipe, RecipeOptions
from atoll.protocol.eval_faults import EvalFault, FaultKind
from atoll.protocol.problems import Problem, Problems
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.recipe import Recipe
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.tensors.layout import TensorSpec

FOLDER = Path(__file__).parent / "samples"
FRAGMENTS = 2
KINDS: dict[str, codec.Kinds] = {
    **{kind.__name__: codec.FROM_LEARNER for kind in get_args(core.LearnerMessage)},
    **{kind.__name__: codec.FROM_SYNCER for kind in get_args(core.SyncerMessage)},
}
"""Decoder of each message on a control stream, which depends on its sender."""
SHAPES: dict[str, codec.Shape[Any]] = {
    shape.kind.__name__: shape for shape in vars(bulk_messages).values() if isinstance(shape, codec.Shape)
}
"""Requests and replies of the other calls."""

HASH = "0123456789abcdef" * 2
DIGESTS = bytes(range(32))
SESSION = core.SessionId("berlin-1", 2**32 + 5)
V1 = core.Version(1, 8)
V2 = core.Version(1, 9)
MERGED = core.Merged(SESSION.generation, 6)
COUNTERS = core.Counters(40, 81920, 245760.5, (0, 512), (1024, 0), True, 2.5)
TIMINGS = core.Timings((("parameters", 5_000_000), ("apply", 70_000)), 900_000, 50_000, 120_000_000)
TENSORS = (
    TensorSpec("embed.weight", (16, 4), "float32", True, ("head.weight",)),
    TensorSpec("steps", (), "int64", False, (), "constant", bytes(8)),
)
RECIPE = Recipe(declared=DeclaredRecipe(307_200, 512, 256))
PIECE = Piece(1, 0, 2**47, 0, 2**19, 4000)
CHUNK = bulk_messages.Chunk(memoryview(b"\x00\x01\x02\xff"))

EXAMPLES: tuple[Any, ...] = (
    core.Hello(
        10,
        "run-1",
        "berlin-1",
        0,
        HASH,
        TENSORS,
        "relu",
        "berlin",
        1e6,
        Length(600),
        recipe=RECIPE,
        hyperparameters=(("lr", (0.5,)), ("optimizer", ("Adam",))),
        base=(Signature("embed", -1.25),),
    ),
    core.Report(COUNTERS, TIMINGS, 123_456_789, (("train/grad_norm", 1.5),)),
    core.Heartbeat(41, True, 10**9),
    core.Announce(
        7, 1, 12, V1, 40, 4, 8192, COUNTERS, 128, True, 4, bytes(4), (core.ConstantPart("steps", 0, bytes(8)),)
    ),
    core.Declare(),
    core.Leave(Reason(ReasonCode.FAILED, "ValueError"), COUNTERS, TIMINGS, read=(PIECE,)),
    core.Welcome(
        *(SESSION.generation, 1, False, (("run_id", "run-1"), ("steps", 100), ("momentum", 0.9)), 11, 10**8, "running"),
        merged=(MERGED, core.Merged()),
        constants=(("steps", bytes(8)),),
    ),
    core.ShardsAt((":7702", "[::1]:7703", "")),
    core.Refuse("name", "the name 'berlin-1' is in use"),
    core.SeedRequest(),
    core.AnchorQuery(1, (True, False)),
    core.Anchors(1, (core.Version(1, 3), core.Version(0, 0))),
    core.AnchorRequest(0, core.Version(1, 3), 2),
    core.SeedProgress("berlin-1", 1),
    core.Pace(
        12,
        10**8,
        10**6,
        123_456_789,
        2000,
        core.Progress(0.48, core.Reading(0.48, 96, 0.005, 0.01), Length(600), 2.5, 1.25, True),
    ),
    core.Outcome(1, 7, 12, "missed", Reason(ReasonCode.BYTES_LATE)),
    core.Admitted(1, 7),
    core.UpdateReady(1, V2, 12, 128, HASH, MERGED, 40),
    core.Finishing(25),
    core.FinalRound((V1, V2)),
    core.Finished((V2, V2)),
    core.Advice("learners a and b read the same batches"),
    Problems((Problem("shard 1 is offline", "start it again", is_blocking=True),)),
    DataRequest(
        2,
        (LeaseRequest(0, 2**20, 64),),
        (PIECE,),
        (PIECE,),
        (Source(0, bytes(range(12)), ((5, 77),), 8, 0.25), Source.of_dataset(1, DataSet(10_000, (("ids", b"rows"),)))),
        (UnreadableFile(0, 5, "web/13.tar", "ReadError: empty file", is_damaged=True),),
        windows=(StreamWindow(1, 16, (("ids", b"rows"),)),),
    ),
    DataGranted(2, ((PIECE,), ()), growth=(Growth(0, 9000, 64),)),
    core.Replaced("a newer session has this name"),
    bulk_messages.OpenTransfer("run-1", SESSION),
    bulk_messages.Request(
        bulk_messages.UploadPiece(1, 7, 2, 4, CHUNK, DIGESTS, 40), bulk_messages.DownloadPiece(1, V2, 64, 32, 3, HASH)
    ),
    bulk_messages.Answer(
        bulk_messages.UploadState(missing=(bulk_messages.Interval(0, 4),)),
        bulk_messages.DownloadHeader(V2, 12, 128, HASH, DIGESTS, MERGED),
        CHUNK,
        32,
    ),
    bulk_messages.ObserveQuery(4),
    bulk_messages.Observed("run-1", "bf16", 2, HASH, TENSORS, "relu", (), (("interval", 30),), 10**9),
    bulk_messages.Evaluated("run-1", 12, 0.5, 2.25, 3.0, HASH),
    bulk_messages.EvaluationFailed("run-1", EvalFault(12, FaultKind.FAILED, 1, 300)),
    bulk_messages.WatchQuery(10, "run-1"),
    bulk_messages.ConfirmStop(SESSION),
    bulk_messages.Watched(over=True, recipe_options=RecipeOptions(True, 2, 512)),
    bulk_messages.FetchQuery("run-1", (HASH, ""), 10**9),
    bulk_messages.FetchPart(
        bulk_messages.FetchHeader((bulk_messages.PublishedFragment(V2, 12, 128, HASH),) * 2, True), CHUNK
    ),
)


def encode(message: Any) -> bytes:
    """Encode a message for the wire. Messages on a control stream get an envelope."""
    return codec.seal([message]) if type(message).__name__ in KINDS else codec.encode(message)


def decode(name: str, data: bytes, fragments: int = FRAGMENTS) -> Any:
    """Decode the result of `encode`. name: the message's class."""
    if name in SHAPES:
        return SHAPES[name].read(data, fragments)
    [(kind, body)] = codec.unseal(data)
    assert kind == name
    return KINDS[name].read(kind, body, fragments)


def main() -> None:
    folder = FOLDER / f"v{PROTOCOL_VERSION}"
    folder.mkdir(parents=True, exist_ok=True)
    for message in EXAMPLES:
        path = folder / f"{type(message).__name__}.msgpack"
        if not path.exists():
            path.write_bytes(encode(message))


if __name__ == "__main__":
    main()
