"""A model that the messages cannot carry is refused before its run starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.errors import LayoutError
from atoll.learner.arguments import JoinArguments
from atoll.learner.join import prepare_join
from atoll.protocol import bulk_messages, channel, wire_limits
from atoll.protocol.codec import encode
from atoll.protocol.config import Length
from atoll.protocol.messages import Hello, Refuse, Version
from atoll.protocol.validation import WireError
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES


def model_of(ranges: int) -> tuple[TensorSpec, ...]:
    return TensorSpec("a", (4096, RANGE_VALUES), "float32"), TensorSpec("b", (ranges - 4096, RANGE_VALUES), "float32")


def test_ranges__are_refused_exactly_where_their_digests_cannot_be_sent() -> None:
    def send(ranges: int) -> None:
        chunk = bulk_messages.Chunk(memoryview(bytes(channel.CHUNK_BYTES_MAX)))
        data = encode(bulk_messages.Request(bulk_messages.UploadPiece(0, 1, chunk=chunk, seal=bytes(16 * ranges))))
        assert len(data) <= channel.BULK_BYTES_MAX
        bulk_messages.REQUEST.read(data)

    most = wire_limits.PART_RANGES_MAX
    send(most)
    wire_limits.check_layout_fits(make_layout(model_of(most), 1), 1)
    with pytest.raises(WireError):
        send(most + 1)
    with pytest.raises(
        LayoutError, match=r"8,193 ranges.*the setting `fragments` or `shards` by a factor of at least 2"
    ):
        wire_limits.check_layout_fits(make_layout(model_of(most + 1), 1), 1)
    wire_limits.check_layout_fits(make_layout(model_of(most + 1), 1), 2)


def test_parts__fit_into_the_header_of_an_export() -> None:
    row = bulk_messages.PublishedFragment(Version(2**62, 2**62), 2**62, 2**62, "f" * 32)
    assert len(encode(bulk_messages.FetchHeader((row,) * wire_limits.PARTS_MAX))) < channel.BULK_BYTES_MAX
    with pytest.raises(LayoutError, match="fragments=24 times shards=1000 must be at most"):
        wire_limits.check_layout_fits(make_layout(model_of(5000), 24), 1000)


def test_syncer__refuses_the_first_learner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for check in ("check_memory", "check_disk"):
        monkeypatch.setattr(f"atoll.syncer.persistence.bootstrap.{check}", lambda *_: None)
    bootstrap = Bootstrap(
        SyncerOptions(run_dir=tmp_path / "run", settings={"run_id": "r", "fragments": 1, "interval": 4, "shards": 1})
    )
    refusal = bootstrap.open_run(Hello(PROTOCOL_VERSION, "", "a", 0, "", model_of(9000), length=Length(steps=100)))
    assert isinstance(refusal, Refuse)
    assert "9,000 ranges" in str(refusal)


def test_learner__refuses_a_list_of_tensors_before_it_connects() -> None:
    tensors = tuple(TensorSpec(f"{index:0500}", (1,), "float32") for index in range(28_000))
    with pytest.raises(LayoutError, match=r"28,000 tensors take .* shorten the names"):
        prepare_join(tensors, JoinArguments("127.0.0.1:1", "a"))
