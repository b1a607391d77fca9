"""Tests the syncer's table of contributions."""

from __future__ import annotations

from statistics import median

import hypothesis.strategies as st
import pytest
from hypothesis import given

from atoll.protocol.messages import Announce, Counters, Outcome, Report, SessionId, Version
from atoll.storage.tape.records import SlotLine
from atoll.syncer.machine.learners.contributions import Contribution, NormCheck, NormHistory
from tests.support.syncer_bench import Bench


def judge(history: NormHistory, candidates: list[Contribution], steps_max: int = 96) -> NormCheck:
    return history.check(candidates, steps_max=steps_max)


def contribution(norm: float, c_steps: int = 4) -> Contribution:
    announce = Announce(1, 0, 1, Version(1, 0), 4, c_steps, 400, Counters(4, 400), 20)
    return Contribution(SessionId("a", 1), announce, 0, 0, "complete", "h", norm)


def test_norms__without_16_seen_nothing_is_refused() -> None:
    history = NormHistory()
    for seen in range(15):
        assert judge(history, [contribution(1.0)]) == ([], [], False, 0.5 if seen >= 4 else 0.0)
    assert judge(history, [contribution(1000.0), contribution(1.0), contribution(1.0)]).refused == []


def test_norms__one_far_above_the_median_is_refused_small_ones_never() -> None:
    history = NormHistory()
    for _ in range(16):
        judge(history, [contribution(1.0)])
    huge = contribution(11.0)
    tiny = contribution(1e-9)
    usual = contribution(9.0)
    assert judge(history, [huge, tiny, usual]) == ([huge], [], False, 0.5)


def test_norms__more_than_half_means_the_history_is_wrong() -> None:
    """A history of only accepted norms would refuse every honest learner once the warm-up raises the norms."""
    history = NormHistory()
    for _ in range(64):
        judge(history, [contribution(1.0)])
    refused = 0
    for _ in range(200):
        judged = judge(history, [contribution(50.0), contribution(50.0)])
        refused += len(judged.refused)
        assert judged.overruled or not judged.refused
    assert refused == 0
    assert not judge(history, [contribution(50.0), contribution(1.0)]).refused, "the history has learned"


def test_norms__one_that_is_alone_in_its_slot_is_no_majority() -> None:
    """A learner that diverged, alone in a slot of K = 1, overruled the history and became the model."""
    history = NormHistory()
    for _ in range(64):
        judge(history, [contribution(1.0)])
    outcomes = [judge(history, [contribution(1e18)]) for _ in range(40)]
    assert not any(judged.overruled for judged in outcomes)
    assert len(outcomes[0].refused) == 1
    assert outcomes[-1].refused == [], "one learner alone is not locked out for ever"


def test_norms__one_honest_among_one_raised_is_not_locked_out_for_ever() -> None:
    history = NormHistory()
    for _ in range(64):
        judge(history, [contribution(1.0)])
    outcomes = [len(judge(history, [contribution(20.0), contribution(1.0)]).refused) for _ in range(100)]
    assert outcomes[0] == 1
    assert outcomes[-1] == 0, "seen norms count, refused ones too"


def test_norms_are_compared_per_root_step() -> None:
    history = NormHistory()
    for _ in range(16):
        judge(history, [contribution(1.0, c_steps=1)])
    assert judge(history, [contribution(30.0, c_steps=16), contribution(1.0)]).refused == []


def test_norms__as_large_as_was_usual_once__are_taken_and_told() -> None:
    """Late in training honest norms are small, and now and then as large as they all were once (R25)."""
    history = NormHistory()
    for _ in range(64):
        judge(history, [contribution(1.0)])
    for _ in range(64):
        judge(history, [contribution(0.001)])
    burst = contribution(0.9)
    broken = contribution(1.1)
    judged = judge(history, [burst, broken, contribution(0.001)])
    assert (judged.refused, judged.tolerated, judged.overruled) == ([broken], [burst], False)


def test_norms__as_large_as_in_the_first_rounds__are_taken() -> None:
    """An easy task is solved within rounds; a learner that is restarted then moves as far as all did at first."""
    history = NormHistory()
    for norm in [1.0] * 4 + [0.01] * 60:
        judge(history, [contribution(norm)])
    assert judge(history, [contribution(0.9), contribution(0.01), contribution(0.01)]).refused == []


@given(st.lists(st.lists(st.floats(1e-9, 1e9), min_size=1, max_size=4), max_size=60))
def test_norms__what_is_refused_is_far_above_the_recent_and_above_all_that_was_usual(slots: list[list[float]]) -> None:
    history = NormHistory()
    medians = [0.0]
    seen: list[float] = []
    for norms in slots:
        candidates = [contribution(norm, c_steps=1) for norm in norms]
        usual = median(seen[-64:]) if len(seen) >= 4 else 0.0
        medians.append(usual)
        judged = judge(history, candidates)
        assert judged.usual == usual
        assert len(seen) >= 16 or not judged.refused + judged.tolerated
        for each in judged.refused:
            assert each.norm > max(10 * usual, *medians) > 0
        for each in judged.tolerated:
            assert 10 * usual < each.norm <= max(medians)
        seen += norms


def test_norms__of_very_long_work__may_grow_with_its_steps_and_are_not_remembered() -> None:
    """After an outage honest work is far (R25): at most in proportion to its steps."""
    history = NormHistory([1.0] * 16)
    for steps, honest in ((100, 99.0), (1_000, 990.0), (10_000, 9_900.0)):
        assert judge(history, [contribution(honest, c_steps=steps)], steps_max=100).refused == []
        far = contribution(1.02 * honest, c_steps=steps)
        assert judge(history, [far], steps_max=100).refused == [far]
    history = NormHistory([1.0] * 16)
    for _ in range(64):
        judge(history, [contribution(9_000.0, c_steps=1_000)])
    assert judge(history, []).usual == 1.0


@pytest.mark.parametrize(("last_norm", "merged"), [(200.0, 1), (1e5, 0)])
def test_norms__of_work_from_a_long_outage__may_grow_with_its_steps(last_norm: float, merged: int) -> None:
    bench = Bench(fragments=1, interval=2, overlap=1, steps=10_000)
    bench.join("a")
    steps = 0
    for slot, c_steps in enumerate([2] * 20 + [2000], start=1):
        steps += c_steps
        message = bench.announce("a", slot, slot, steps=steps, c_steps=c_steps, anchor=Version(1, slot - 1))
        bench.arrive("a", message, norm=0.2 if c_steps == 2 else last_norm)
        bench.report("a", steps)
    assert [len(line.merged) for line in bench.written(SlotLine)] == [1] * 20 + [merged]


@pytest.mark.parametrize(("lrs", "refused"), [((1e-5, 3e-3), 0), ((3e-3, 3e-3), 6), ((1e-5, 2e-5), 6)])
def test_norms__may_jump_with_the_schedule__and_only_then(lrs: tuple[float, float], refused: int) -> None:
    bench = Bench(fragments=1, interval=2, steps=200)
    bench.join("a")
    for slot in range(1, 31):
        bench.receive_from("a", Report(Counters(2 * slot - 1, 100 * (2 * slot - 1)), lr=lrs[slot > 24]))
        message = bench.announce("a", slot, slot, steps=2 * slot, anchor=bench.core.fragments.version(0))
        bench.arrive("a", message, norm=300.0 if slot > 24 else 1.0)
        bench.report("a", 2 * slot)
        bench.now_ns += 10**8
    assert len(bench.sent_to("a", Outcome)) == refused


@pytest.mark.parametrize(
    ("idle", "first", "refused"), [(1e-4, 1.0, 0), (0.05, 9.0, 0), (1e-4, 11.0, 1), (0.5, 20.0, 1)]
)
def test_norms__an_idle_fragment__may_begin_to_move_like_the_others(idle: float, first: float, refused: int) -> None:
    """Experts without tokens only decay. Their fragment's history refused their first real work."""
    bench = Bench(fragments=2, interval=4, steps=400)
    bench.join("a")
    for slot in range(1, 51):
        message = bench.announce("a", slot, slot, steps=2 * slot, anchor=bench.core.fragments.version(slot % 2))
        bench.arrive("a", message, norm=1.0 if slot % 2 else first if slot == 50 else idle)
        bench.report("a", 2 * slot)
        bench.now_ns += 10**8
    assert len(bench.sent_to("a", Outcome)) == refused
