"""Everything that travels comes back as it was; whatever else comes in, only WireError comes out
(docs/internals/wire-format.md)."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from dataclasses import MISSING, fields
from typing import Any, get_type_hints

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from atoll.protocol import bulk_messages, codec, validation
from atoll.protocol import messages as core
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.validation import WireError
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.syncer.machine.learners.ledger import SessionAccount
from atoll.tensors.layout import TensorSpec
from tests.support.wire import samples
from tests.support.wire.samples import EXAMPLES, FOLDER, KINDS, SHAPES
from tests.support.wire.strategies import values_of

FRAGMENTS = 3
TYPES = {type(example).__name__: type(example) for example in EXAMPLES}
BYTES = {type(example).__name__: samples.encode(example) for example in EXAMPLES}
pack = msgspec.msgpack.encode
unpack = msgspec.msgpack.decode


@pytest.mark.parametrize("kind", [*KINDS, *SHAPES])
@settings(max_examples=10)
@given(st.data())
def test_every_kind__there_and_back__is_the_same(kind: str, data: st.DataObject) -> None:
    message = data.draw(values_of(TYPES[kind], FRAGMENTS))
    assert samples.decode(kind, samples.encode(message), FRAGMENTS) == message


def test_envelope__keeps_the_order_and_is_bounded() -> None:
    beats = [core.Heartbeat(n, False) for n in range(codec.BATCH_MAX)]
    assert [codec.FROM_LEARNER.read(*single) for single in codec.unseal(codec.seal(beats))] == beats
    for wrong in ([], [*beats, core.Declare()]):
        with pytest.raises(WireError, match=r"of length [<>]= (1|64)"):
            codec.unseal(codec.seal(wrong))


# ---------------------------------------------------------------- evolution


def test_every_kind_has_an_example_and_its_bytes_of_this_version() -> None:
    found = {path.stem for path in (FOLDER / f"v{PROTOCOL_VERSION}").iterdir()}
    assert found == {*KINDS, *SHAPES} == TYPES.keys(), "python -m tests.support.wire.samples"


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: type(example).__name__)
def test_bytes_of_this_version__are_read_as_they_were_meant(example: Any) -> None:
    """They stay when a field is added: what older peers of this protocol send."""
    kind = type(example).__name__
    path = FOLDER / f"v{PROTOCOL_VERSION}" / f"{kind}.msgpack"
    assert samples.decode(kind, path.read_bytes()) == example


def as_map(example: Any) -> tuple[dict[str, Any], Any]:
    """Its body, and how such a one is read."""
    kind = type(example).__name__
    shape = SHAPES[kind] if kind in SHAPES else KINDS[kind].shape(kind)
    return unpack(codec.encode(example)), shape.read


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: type(example).__name__)
def test_fields__unknown_passed_over__optional_filled_in__required_missed(example: Any) -> None:
    body, read = as_map(example)
    assert read(pack({**body, "of_tomorrow": [1, {"x": 2}]})) == example
    for field in fields(example):
        fewer = pack({name: value for name, value in body.items() if name != field.name})
        if field.default is MISSING:
            with pytest.raises(WireError, match=f"missing required field `{field.name}`"):
                read(fewer)
        else:
            assert getattr(read(fewer), field.name) == field.default


def test_kind__that_is_unknown__is_one_line() -> None:
    with pytest.raises(WireError, match="unknown kind 'Dance' came; do the versions"):
        codec.FROM_LEARNER.read("Dance", b"\x80")
    with pytest.raises(WireError, match="unknown kind 'Welcome'"):
        codec.FROM_LEARNER.read("Welcome", b"\x80")


def test_counters__without_per_fragment_numbers__stand_for_zeros() -> None:
    account = SessionAccount.empty(2)
    assert not account.receive(core.Counters(1, 10, 5.0))
    assert account.received == core.Counters(1, 10, 5.0, (0, 0), (0, 0))


# ---------------------------------------------------------------- what others may send


def read_any(data: bytes) -> None:
    """As every entrance would."""
    with suppress(WireError):
        for kind, body in codec.unseal(data):
            for kinds in (codec.FROM_LEARNER, codec.FROM_SYNCER):
                with suppress(WireError):
                    kinds.read(kind, body, FRAGMENTS)
    for shape in SHAPES.values():
        with suppress(WireError):
            shape.read(data, FRAGMENTS)


@given(st.binary(max_size=200))
def test_garbage__raises_only_wire_errors(data: bytes) -> None:
    read_any(data)


@given(st.sampled_from(sorted(BYTES)), st.data())
def test_message__cut_or_bent__raises_only_wire_errors(kind: str, data: st.DataObject) -> None:
    raw = bytearray(BYTES[kind])
    read_any(bytes(raw[: data.draw(st.integers(0, len(raw)))]))
    for _ in range(data.draw(st.integers(1, 4))):
        raw[data.draw(st.integers(0, len(raw) - 1))] = data.draw(st.integers(0, 255))
    read_any(bytes(raw))


LONG = (b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff")


@pytest.mark.parametrize("header", LONG, ids=["array", "map", "bytes", "text"])
def test_lengths_that_are_only_claimed__take_no_memory(header: bytes) -> None:
    claims = [header, b"\x91" * 100_000]
    claims += [b"\x81" + pack(field) + header for field in ("messages", "versions", "tensors", "chunk", "have")]
    tracemalloc.start()
    for claim in claims:
        read_any(claim)
        for kind in KINDS:
            read_any(b"\x81" + pack("messages") + b"\x91\x92" + pack(kind) + claim)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < 1_000_000


def hello(**values: Any) -> core.Hello:
    rest = {"protocol": 4, "run_id": "", "name": "a", "generation": 0, "fingerprint": "", "tensors": ()}
    return core.Hello(**{**rest, **values})


def announce(**values: Any) -> core.Announce:
    wanted = dict.fromkeys(get_type_hints(core.Announce), 0) | {"decay": b"", "constants": ()}
    rest = {"anchor": core.Version(0, 0), "counters": core.Counters(), "final": False}
    return core.Announce(**{**wanted, **rest, **values})


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (hello(name="a b"), "regex.*name"),
        (hello(name="x" * 65), "regex.*name"),
        (hello(name=""), "regex.*name"),
        (hello(name="a\n"), "name=.* must be one printable line"),
        (hello(run_id="../b"), "regex.*run_id"),
        (hello(fingerprint="xyz"), "regex.*fingerprint"),
        (hello(generation=2**63), "generation"),
        (hello(generation=-1), "generation=-1 must be between 0 and"),
        (hello(tensors=(TensorSpec("w", (1,) * 9, "float32"),)), "length <= 8.*shape"),
        (hello(tensors=(TensorSpec("w", (2**50,), "float32"),)), "<= 281474976710656.*shape"),
        (hello(extra="x" * 8001), "length <= 8000.*extra"),
        (core.Report(core.Counters(steps=1, tokens=2**53 + 1)), "tokens"),
        (core.Report(core.Counters(loss_sum=float("nan"))), "finite"),
        (core.Report(core.Counters(lost=(1, 2))), "lost has 2 entries; the run has 3 fragments"),
        (core.Report(core.Counters(lost=(1, -2, 3))), "lost=-2"),
        (core.Report(core.Counters(), core.Timings((("x", 1),) * 33)), "length <= 32.*blocked_ns"),
        (core.Report(core.Counters(), metrics=(("a", 1.0),) * 33), "length <= 32.*metrics"),
        (core.Report(core.Counters(), metrics=(("a b", 1.0),)), "regex.*metrics"),
        (core.Report(core.Counters(), metrics=(("a", float("inf")),)), "finite"),
        (core.Leave(Reason(ReasonCode.FAILED, "x" * 2001), core.Counters(), core.Timings()), "detail has 2001"),
        (core.Heartbeat(2**53 + 1, False), "steps"),
        (announce(fragment=3), "fragment=3 must be between 0 and 2"),
        (announce(anchor=core.Version(1, 2**63)), "n=9223"),
    ],
)
def test_message__that_breaks_a_rule__ends_with_one_line(message: Any, words: str) -> None:
    with pytest.raises(WireError, match=words) as caught:
        codec.FROM_LEARNER.read(type(message).__name__, codec.encode(message), FRAGMENTS)
    assert "\n" not in str(caught.value)


def test_settings__may_be_texts_and_numbers_within_limits() -> None:
    wrong: tuple[Any, ...] = (("x" * 33, 1), ("a", float("inf")), ("a", -1), ("a", "b\nc"), ("a", None), ("a", True))
    for setting in wrong:
        welcome = core.Welcome(1, 1, False, (setting,), 0, 0, "running", ())
        with pytest.raises(WireError):
            codec.FROM_SYNCER.read("Welcome", codec.encode(welcome))


def test_texts_for_people__leave_as_the_line_that_is_let_in() -> None:
    for text in ("a\n\tb", "x" * 3000, "bell \x07", "\u2028"):
        [(kind, body)] = codec.unseal(codec.seal([core.Refuse("run", text)]))
        assert codec.FROM_SYNCER.read(kind, body).message == validation.one_line(text)


def test_data__is_not_copied_while_it_is_read() -> None:
    data = codec.encode(bulk_messages.Answer(chunk=bulk_messages.Chunk(memoryview(bytes(100_000)))))
    tracemalloc.start()
    part = bulk_messages.ANSWER.read(data)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(part.chunk.data) == 100_000
    assert peak_bytes < 50_000
