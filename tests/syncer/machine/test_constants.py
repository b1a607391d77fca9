"""The newest change of an integer tensor wins, and checkpoints keep it (R29)."""

import pytest

from atoll.protocol.messages import ConstantPart, Refuse
from atoll.storage.tape.records import CheckpointLine
from atoll.tensors.layout import CONSTANT, TensorSpec
from tests.support.syncer_bench import Bench, back, restarted

FLAGS = TensorSpec("flags", (4,), "uint8", kind=CONSTANT, value=bytes(4))


def bench_with(*parts: ConstantPart, is_excluded: bool = False) -> Bench:
    bench = Bench(extra_tensors=(FLAGS,), checkpoint_minutes=1e-9)
    bench.join("a")
    bench.core._fleet.exclude(["a"] * is_excluded)
    for slot in (1, 2):
        bench.pass_ns(10**9)
        announce = bench.announce("a", slot, slot, steps=2 * slot, constants=parts if slot == 2 else ())
        if not bench.sent_to("a", Refuse):
            bench.report("a", 2 * slot)
            bench.arrive("a", announce)
    return bench


def test_a_late_site__gets_the_rows_of_all_ranks__also_from_the_next_syncer() -> None:
    bench = bench_with(ConstantPart("flags", 0, b"\1"), ConstantPart("flags", 2, b"\2\3"))
    assert bench.hello("b").constants == (("flags", b"\1\0\2\3"),)
    bench.pass_ns(10**9)
    assert bench.written(CheckpointLine)[-1].checkpoint.constants == (("flags", b"\1\0\2\3"),)
    restarted(bench)
    back(bench, "a")
    assert bench.hello("c").constants == (("flags", b"\1\0\2\3"),)


def test_an_excluded_site__changes_nothing() -> None:
    assert bench_with(ConstantPart("flags", 0, b"\1"), is_excluded=True).hello("b").constants == (("flags", bytes(4)),)


@pytest.mark.parametrize("part", [ConstantPart("t0", 0, b""), ConstantPart("flags", 3, b"\1\1")])
def test_values_that_fit_no_integer_tensor__evict_the_learner(part: ConstantPart) -> None:
    bench = bench_with(part)
    assert "no integer tensor" in bench.sent_to("a", Refuse)[0].message
    assert bench.hello("b").constants == (("flags", bytes(4)),)
