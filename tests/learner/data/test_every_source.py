"""Every kind of source obeys the laws of docs/reference/data.md, or its site is stopped, or its repeats are reported.

The test counts the samples that were really trained, through the real lease code in virtual time.
"""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from tests.support.corpus import STEP_S, repeats
from tests.support.data_stories import Change, Event, Run, Script, Setup, stories
from tests.support.source_kinds import DIVISIONS, FILE_SAMPLES, LOADERS, SAMPLES

NUMBERED = {kind for kind in LOADERS if kind.endswith("stream")} - DIVISIONS.keys()
INDEPENDENT = {"custom sampler", "random stream", "reseeded stream"}
UNEQUAL_RANKS = ([Setup(ranks=2), Setup(ranks=1)], [])
RESTORED_LOADER = ([Setup(), Setup()], [Event(0.3, Change.KILL, Setup(restores=True))])
SLOW_SITES = ([Setup(ticks_per_step=3), Setup(), Setup(ticks_per_step=3)], [Event(0.4, Change.JOIN, Setup())])
FAST_STEPS = ([Setup(batch=6), Setup(batch=6)], [])


@pytest.mark.parametrize("kind", LOADERS)
@settings(
    max_examples=settings().max_examples // 10,
    derandomize=True,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],  # Shrinking a whole fleet takes minutes.
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(story=stories(), step_s=st.sampled_from([STEP_S, 0.1]))
@example(story=UNEQUAL_RANKS, step_s=STEP_S)
@example(story=RESTORED_LOADER, step_s=STEP_S)
@example(story=SLOW_SITES, step_s=0.1)
@example(story=FAST_STEPS, step_s=0.02)
def test_any_source__obeys_the_laws__or_is_refused__or_reports_its_repeats(kind, story, step_s, clock) -> None:
    founders, events = story
    open_file_samples = FILE_SAMPLES if kind == "atoll.files" else 0
    script = Script(LOADERS[kind], DIVISIONS.get(kind), reread_samples=open_file_samples)
    run = Run(script, founders, clock, step_s)
    for event in events:
        run.train_until(event.share)
        run.apply(event)
    run.train_until(0.9)
    assert len(run.samples) >= 0.9 * SAMPLES, run.refusals
    repeated = repeats(run.samples)
    reported = run.reported_repeats()
    print(f"{kind}: {repeated:.1%} repeat, {reported:.0%} reported, {len(run.refusals)} sites refused")
    if reported:
        assert kind in INDEPENDENT
        assert reported == pytest.approx(repeated, abs=0.02)
    else:
        assert repeated < 0.01 + run.excused / SAMPLES
    assert kind in NUMBERED or not run.refusals
    assert all("; " in refusal for refusal in run.refusals), "each has a remedy"
    # An iterator cannot go back, so its unread leases wait for the next site that starts.
    if kind in NUMBERED:
        run.apply(Event(0.9, Change.JOIN, run.accepted._replace(restores=False)))
    if kind not in INDEPENDENT:
        run.train_until(1.5)
        assert len(set(run.samples)) == SAMPLES, "no sample is lost"
    run.close()
