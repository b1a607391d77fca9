"""Downloads the merged model from a syncer as an observer.

The syncer is not trusted: the layout, every size and every hash are checked, and memory is allocated only as bytes
arrive. Downloaded fragments wait in a temporary file, so that memory holds one at a time, and the next download can
skip those that have not changed.
"""

from __future__ import annotations

import contextlib
import tempfile
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from itertools import accumulate
from pathlib import Path
from typing import IO, Any

import grpc
import msgspec
import numpy as np

from atoll.errors import AtollError, JoinError, NothingMergedError, OvertakenError, SyncerGoneError
from atoll.network.endpoint import Endpoint
from atoll.network.route import HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import (
    FETCH_PART,
    OBSERVED,
    ConfirmStop,
    Evaluated,
    EvaluationFailed,
    FetchHeader,
    FetchPart,
    FetchQuery,
    Observed,
    ObserveQuery,
    PublishedFragment,
    RestoredModel,
)
from atoll.protocol.codec import encode
from atoll.protocol.config import PAYLOADS
from atoll.protocol.eval_faults import EvalFault
from atoll.protocol.messages import PROTOCOL_VERSION, SessionId
from atoll.protocol.ticket import access_to
from atoll.protocol.validation import WireError
from atoll.storage.checkpoints.merged_model import MergedModel
from atoll.storage.logs.evaluations import EvalLine
from atoll.storage.models.tensor_file import write_at
from atoll.tensors.hashing import payload_identity
from atoll.tensors.layout import Layout, make_layout
from atoll.tensors.ranges import Grid, Part
from atoll.tensors.scattered_bytes import Scattered
from atoll.tensors.shard_parts import parts_of

ANSWER_S = 20.0
TRIES = 20
NOTHING = encode(FetchPart())
"""Default at the end of a stream."""


def layout_of(observed: Observed) -> Layout:
    """Return the model's layout. Raises WireError if the tensors are invalid or do not match the fingerprint."""
    if observed.payload not in PAYLOADS:
        raise WireError(f"payload={observed.payload!r} cannot be used")
    try:
        layout = make_layout(observed.tensors, observed.fragments, observed.extra)
    except AtollError as error:
        raise WireError(str(error)) from error
    if layout.fingerprint != observed.fingerprint:
        raise WireError("the fingerprint does not match the tensors")
    return layout


def check_sizes(header: FetchHeader, sizes: Sequence[tuple[int, ...]]) -> None:
    """Raise WireError if published fragments do not match the layout. sizes: allowed bytes for each fragment."""
    found = [fragment.size_bytes for fragment in header.fragments]
    if found and (
        len(found) != len(sizes) or any(size not in allowed for size, allowed in zip(found, sizes, strict=True))
    ):
        raise WireError(f"the {len(header.fragments)} fragments that are published do not have the sizes of the layout")


class NetworkReader:
    """Reads the merged model of a run from its syncer, repeatedly.

    source: as for `access_to`. scratch: the folder for downloads; by default, that for temporary files.
    """

    def __init__(self, source: str, scratch: Path | None = None) -> None:
        self._scratch = scratch
        self.syncer = Endpoint(access_to(source))
        self._address = self.syncer.address
        self.run_id = ""
        self.at_download: Observed | None = None
        """The run when the newest download began. None at its end, when only the shards may still answer."""
        self._layout: Layout | None = None
        self._restored: RestoredModel | None = None
        self._payload = ""
        self._shards: list[_Source] = []

    def read(
        self,
        wait_s: float = 0.0,
        is_current: Callable[[str, list[Any]], bool] | None = None,
        *,
        at_checkpoint: bool = False,
    ) -> tuple[MergedModel | None, bool]:
        """Return (model, whether the run has ended), as published in `wait_s` seconds or at the end of the run.

        at_checkpoint: then wait for the next checkpoint, and take its model.

        The model is None if `is_current(run id, versions)`, and its values are valid until the next call. Raises
        NothingMergedError before version 0, SyncerGoneError if the syncer does not respond, JoinError if it refuses or
        violates the protocol, and OSError if the disk is full.
        """
        with self._explained():
            if self._layout is None:
                self._open_shards(self._observe())
            return self._fetch(wait_s, is_current, at_checkpoint=at_checkpoint)

    def observe(self) -> Observed:
        """Return what is trained, with the settings of the run. Raises the same errors as `read`."""
        with self._explained():
            return self._observe()

    def confirm_stop(self, session: SessionId) -> None:
        """Report that a script has stopped early on purpose. Raises the same errors as `read`."""
        with self._explained():
            self._ask("ConfirmStop", ConfirmStop(session))

    def status(self) -> bytes:
        """Return the run's status as JSON. Raises the same errors as `read`."""
        with self._explained():
            return self._ask("Status", ObserveQuery(PROTOCOL_VERSION))

    def report(self, outcome: EvalLine | EvalFault) -> bool:
        """Store an evaluation in the run; return False if the ticket is read-only. Raises the same errors as `read`."""
        with self._explained():
            try:
                if isinstance(outcome, EvalFault):
                    self._ask("EvaluationFailed", EvaluationFailed(self.run_id, outcome))
                else:
                    self._ask("Evaluated", Evaluated(self.run_id, **msgspec.structs.asdict(outcome)))
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.PERMISSION_DENIED:
                    raise
                self._observe()  # This fails too if the ticket is revoked rather than read-only.
                return False
        return True

    @contextlib.contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except grpc.RpcError as error:
            raise self._explain(self.syncer.failure(error.code(), error.details())) from None
        except HopError as error:
            raise self._explain(error) from None
        except WireError as error:
            raise JoinError(f"the syncer at {self._address} broke the protocol: {error}; is it a syncer?") from error

    def _explain(self, error: HopError) -> JoinError:
        if error.hop == "syncer":
            return JoinError(f"the syncer at {self._address} refused: {error.text}; use the run's directory")
        if error.final:
            return JoinError(f"cannot read the run at {self._address}. {error}")
        self._layout = None  # restarted shards may use other ports
        return SyncerGoneError(f"no syncer answers at {self._address}. {error}")

    def _ask(self, method: str, question: Any) -> bytes:
        with self.syncer.blocking_channel(wire_channel.CONTROL_OPTIONS) as channel:
            call = channel.unary_unary(f"/{wire_channel.CONTROL}/{method}")
            return bytes(call(encode(question), metadata=self.syncer.metadata, timeout=ANSWER_S))

    def _observe(self) -> Observed:
        observed = OBSERVED.read(self._ask("Observe", ObserveQuery(PROTOCOL_VERSION)))
        self.run_id = observed.run_id
        self._restored = observed.restored
        return observed

    def _open_shards(self, observed: Observed) -> None:
        if not observed.tensors:
            raise NothingMergedError(
                f"nothing is merged yet at {self._address}: no learner has joined; try again later"
            )
        self._layout = layout_of(observed)
        self._payload = observed.payload
        endpoints = self.shards_of(observed)
        parts = parts_of(self._layout, len(endpoints))
        if [(each.parts, each.payload) for each in self._shards] != [(row, self._payload) for row in parts]:
            self._shards = [
                _Source(each, row, self._payload, self._scratch) for each, row in zip(endpoints, parts, strict=True)
            ]
        for shard, endpoint in zip(self._shards, endpoints, strict=True):  # its downloads survive a restart
            shard.endpoint = endpoint

    def shards_of(self, observed: Observed) -> list[Endpoint]:
        """Return the servers that hold the model's bytes. Raises SyncerGoneError if one is offline."""
        if "" in observed.shards:
            self._layout = None
            raise SyncerGoneError(
                f"shard {observed.shards.index('')} of the run at {self._address} is offline; try again later"
            )
        return [self.syncer.shard_at(address) for address in observed.shards] or [self.syncer]

    def _fetch(
        self, wait_s: float, is_current: Callable[[str, list[Any]], bool] | None, *, at_checkpoint: bool
    ) -> tuple[MergedModel | None, bool]:
        assert self._layout is not None
        for _ in range(TRIES):
            with ThreadPoolExecutor(len(self._shards)) as pool, contextlib.ExitStack() as open_calls:
                # All calls open at once, because at the end of a run a shard waits only for open calls.
                calls = [
                    open_calls.enter_context(shard.call(self.run_id, wait_s, at_checkpoint=at_checkpoint))
                    for shard in self._shards
                ]
                heads = [shard.head(call) for shard, call in zip(self._shards, calls, strict=True)]
                ended = all(head.over for head in heads)
                self._check(heads, ended)
                versions = [row.version for row in heads[0].fragments]
                if is_current is not None and is_current(self.run_id, versions):
                    return None, ended
                if all([row.version for row in head.fragments] == versions for head in heads):
                    self.at_download = None if ended else self._observe()
                    # A shard ends a call that nobody reads, so all are read at once.
                    list(pool.map(_Source.download, self._shards, calls, [head.fragments for head in heads]))
                    slot = self._slot_of(heads[0].fragments)
                    read = partial(_joined, self._layout, self._payload, self._shards)
                    return MergedModel(self.run_id, slot, tuple(versions), self._layout, self._payload, read), ended
            wait_s = 0.0
            at_checkpoint = False
        raise OvertakenError(f"the run at {self._address} merges faster than its shards can be read; try again")

    def _slot_of(self, fragments: Sequence[PublishedFragment]) -> int:
        if self._restored is not None and self._restored.versions == tuple(row.version for row in fragments):
            return self._restored.slot
        return max(row.slot for row in fragments)

    def _check(self, heads: Sequence[FetchHeader], ended: bool) -> None:
        """Raise an error if a shard has no version 0: NothingMergedError, or JoinError at the end of the run."""
        if all(head.fragments for head in heads):
            return
        if ended:
            raise JoinError(f"the run at {self._address} ended before anything was merged")
        raise NothingMergedError(f"nothing is merged yet at {self._address}: it has no model; try again later")


class _Source:
    """One shard, and the parts that were downloaded from it."""

    def __init__(self, endpoint: Endpoint, parts: Sequence[Part], payload: str, scratch: Path | None) -> None:
        self.endpoint = endpoint
        self.parts = parts
        self.payload = payload
        self._scratch = scratch
        self._hashes = [""] * len(parts)
        self._lengths = [0] * len(parts)
        self._sizes = [(part.payload_bytes(payload), part.payload_bytes("fp32")) for part in parts]
        self._offsets = [0, *accumulate(max(sizes) for sizes in self._sizes)]

    @cached_property
    def _file(self) -> IO[bytes]:
        file = tempfile.TemporaryFile(dir=self._scratch, buffering=0)  # noqa: SIM115
        weakref.finalize(self, file.close)
        return file

    @contextlib.contextmanager
    def call(self, run_id: str, wait_s: float = 0.0, *, at_checkpoint: bool = False) -> Iterator[Iterator[bytes]]:
        """Start a download of the model published in `wait_s` seconds, or at the end of the run."""
        query = FetchQuery(run_id, tuple(self._hashes), int(wait_s * 1e9), at_checkpoint)
        with self.endpoint.blocking_channel(wire_channel.BULK_OPTIONS) as channel:
            call = channel.unary_stream(f"/{wire_channel.BULK}/Fetch")(encode(query), metadata=self.endpoint.metadata)
            try:
                yield call
            finally:
                call.cancel()

    def head(self, call: Iterator[bytes]) -> FetchHeader:
        """Read and check the header of a download."""
        header = FETCH_PART.read(next(call, NOTHING), len(self._sizes)).header or FetchHeader()
        check_sizes(header, self._sizes)
        return header

    def download(self, call: Iterator[bytes], published: Sequence[PublishedFragment]) -> None:
        """Store the parts that have changed."""
        for index, row in enumerate(published):
            if not row.hash or row.hash != self._hashes[index]:
                self._download(call, index, row)

    def _download(self, call: Iterator[bytes], index: int, published: PublishedFragment) -> None:
        data = _read_payload(call, index, published.size_bytes)
        part = self.parts[index]
        if payload_identity(data, Grid(part, part.payload_of(len(data), self.payload)).cuts) != published.hash:
            raise WireError(f"the bytes of fragment {index} do not match their hash")
        self._hashes[index] = ""  # a failed write leaves neither version
        write_at(self._file.fileno(), data, self._offsets[index])
        self._hashes[index] = published.hash
        self._lengths[index] = len(data)

    def stored(self, index: int) -> memoryview:
        """Return the downloaded part of a fragment."""
        self._file.seek(self._offsets[index])
        return np.fromfile(self._file, np.uint8, self._lengths[index]).data


def _joined(layout: Layout, payload: str, shards: Sequence[_Source], index: int) -> memoryview:
    """Combine the parts of all shards to a whole fragment."""
    fragment = layout.fragments[index]
    pieces = [shard.stored(index) for shard in shards]
    if len(pieces) == 1:
        return pieces[0]
    kind = fragment.payload_of(sum(map(len, pieces)), payload)
    grid = Grid(fragment, kind)
    data = memoryview(bytearray(fragment.payload_bytes(kind)))
    for shard, piece in zip(shards, pieces, strict=True):
        if piece:
            Scattered(data, grid.spans_of(shard.parts[index]))[0 : len(piece)] = piece
    return data


def _read_payload(call: Iterator[bytes], index: int, size_bytes: int) -> memoryview:
    """Read one fragment. Chunks never span two fragments."""
    buffer = bytearray()
    while len(buffer) < size_bytes:
        data = FETCH_PART.read(next(call, NOTHING)).chunk.data
        if not data or len(buffer) + len(data) > size_bytes:
            raise WireError(f"fragment {index} does not have the announced {size_bytes} bytes")
        buffer += data
    return memoryview(buffer)
