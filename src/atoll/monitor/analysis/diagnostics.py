"""Diagnoses a run and recommends changes, for the status and the dashboard.

Each finding includes the figure behind it. A setting is recommended only if `python -m benchmarks.speedup` supports it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum

from atoll.common.units import duration
from atoll.monitor.analysis import learner_problems
from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.learner_problems import abridge
from atoll.monitor.analysis.problems import current_problems
from atoll.monitor.analysis.recent import SlotWindow, window
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.sessions import SessionView
from atoll.protocol.reasons import Reason, ReasonCode

SETTLED_SLOTS_MIN = 8
"""Settled slots needed for a diagnosis."""
UNMERGED_ROUNDS = 3
"""Rounds without a merge after which a ready learner no longer takes part."""
STARVED_SHARE = 0.5
"""A fragment is starved if its participation is below this share of the mean over all fragments."""
MERGED_SHARE_MIN = 0.8
DELAYED_SHARE_MAX = 0.1
"""Largest acceptable share of slots that wait for memory."""
SILENT_S = 10.0
SILENT_REPORTS = 4
"""The tape counts as silent after this many report intervals of the slowest learner."""
RISE_OF_BEST = 0.2
"""The status warns if the held-out loss rises above its lowest value by more than this share."""
NOISE_SHARE = 0.05
NOISE_MAX = 0.05
NOISE_RESULTS = 10
OVERDUE_S = 60.0
"""A checkpoint is overdue after twice its planned interval, plus this margin."""


class FindingKind(StrEnum):
    """The subject of a finding."""

    PROBLEM = "problem"
    EVALUATION_RISE = "evaluation"
    OVERDUE_CHECKPOINT = "checkpoint"
    SILENT_TAPE = "silent"
    BOTTLENECK = "bottleneck"
    DISAGREEMENT = "faulty"
    REFUSED = "refused"
    WASTED = "wasted"
    OTHER_UNITS = "units"
    WRONG_PACE = "pace"
    MISSED_ROUND = "missed round"
    LOST_WORK = "left"
    UNMERGED = "unmerged"
    STARVED_FRAGMENT = "starved"
    LOW_YIELD = "yield"
    MEMORY = "memory"
    TOO_EARLY = "early"
    ALL_GOOD = "good"


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem with its remedy."""

    kind: FindingKind
    text: str
    """Observation, figure and remedy."""


def findings(view: RunView) -> list[Finding]:
    """Return the current findings, most severe first."""
    if view.config is None:
        return []
    found = [Finding(FindingKind.PROBLEM, str(problem)) for problem in current_problems(view)]
    rise = evaluation_rise(view)
    if rise is not None:
        found.append(Finding(FindingKind.EVALUATION_RISE, rise))
    return [*found, *_find_overdue_checkpoint(view), *_find_silent_tape(view), *_find_fleet_problems(view)]


def advice(view: RunView) -> list[Finding]:
    """Return the current findings, or one that says that there is no problem."""
    found = findings(view)
    settled_slots = view.participation.settled_slots
    if settled_slots < SETTLED_SLOTS_MIN:
        if not found:
            text = f"only {settled_slots} slots are settled; diagnostics need {SETTLED_SLOTS_MIN}"
            found.append(Finding(FindingKind.TOO_EARLY, text))
    elif not found:
        found.append(Finding(FindingKind.ALL_GOOD, "no problem found with learners, links or the syncer"))
    return found


def evaluation_rise(view: RunView, run: str = "RUN") -> str | None:
    """Return a warning if the newest evaluation is clearly above the lowest since the last rollback."""
    results = view.evaluations.since_last_rollback()
    if not results:
        return None
    newest = results[-1]
    best = min(reversed(results), key=lambda result: result.loss)
    # If the best loss is near zero, any fluctuation is a large relative rise. So a rise must also exceed the noise.
    # The noise is estimated from the largest recent result, and capped in case that result is an outlier.
    largest = max(abs(result.loss) for result in results[-NOISE_RESULTS:])
    noise = min(NOISE_SHARE * largest, NOISE_MAX)
    if newest.loss - best.loss <= max(RISE_OF_BEST * abs(best.loss), noise):
        return None
    pause = "pause the run and " if view.phase.has_syncer else ""
    return (
        f"the evaluation rose from {best} to {newest}; to return to the best "
        f"stored model, {pause}use `atoll rollback {run} --to best`; if the earlier result is wrong, use "
        f"`atoll eval {run} --reset`"
    )


def unmerged_slots(view: RunView, session: SessionView) -> int:
    """Return the number of slots since the session's last merge, or since it became ready."""
    since_slot = max(session.outcomes.last_merged_slot, session.ready_since_slot)
    return max(0, view.progress.closed_slot - since_slot)


def explain_unmerged(view: RunView, names: Collection[str]) -> str:
    """Return the most common reason why contributions of these learners were not merged, with its remedy."""
    counts: Counter[ReasonCode] = Counter()
    for key, count in view.history.unmerged.items():
        if key.name in names and key.reason != ReasonCode.RUN_ENDING:
            counts[key.reason] += count
    if counts:
        return _describe_most_common(counts)
    subject = " and ".join(names) if names else "learners"
    return f"{subject} announced no contribution: merging was interrupted, or a step or download outlasts a round"


def _describe_most_common(counts: Counter[ReasonCode]) -> str:
    [(reason, _)] = counts.most_common(1)
    return f"mostly because {Reason(reason).with_remedy()}"


def _find_overdue_checkpoint(view: RunView) -> Iterator[Finding]:
    age_s = view.checkpoint_age_s
    checkpoint = view.lifecycle.checkpoint
    if age_s is None or checkpoint is None:
        return
    has_two_new_rounds = view.progress.closed_slot >= checkpoint.slot + 2 * view.fragments
    if has_two_new_rounds and age_s > 2 * checkpoint.wait_ns / 1e9 + OVERDUE_S:
        yield Finding(
            FindingKind.OVERDUE_CHECKPOINT,
            f"the last checkpoint is {duration(age_s)} old, and overdue; if the syncer and all learners fail at once, "
            "the work since then is lost. The store may be full or slow, see the syncer's output",
        )


def _find_silent_tape(view: RunView) -> Iterator[Finding]:
    """Detect a tape that does not grow although learners train and the syncer is running."""
    step_times_ns = [session.speed.step_ns for session in view.sessions.values() if session.is_ready]
    if not view.phase.has_syncer or view.config is None or not step_times_ns:
        return
    report_interval_s = view.config.slot_steps * max(step_times_ns) / 1e9
    limit_s = max(SILENT_S, 2 * view.config.liveness_timeout_ns / 1e9, SILENT_REPORTS * report_interval_s)
    if view.silent_s > limit_s:
        yield Finding(
            FindingKind.SILENT_TAPE,
            f"the run's tape has not grown for {view.silent_s:.0f} s, although its syncer is running, so all figures "
            "are outdated; its store may be full or disconnected, see the syncer's output",
        )


def _find_fleet_problems(view: RunView) -> list[Finding]:
    found = list(_find_learner_problems(view))
    if view.participation.settled_slots < SETTLED_SLOTS_MIN:
        return found
    recent = window(view)
    limit_texts = abridge(bottleneck.text for bottleneck in bottlenecks(view))
    if limit_texts:
        # Missed rounds and unmerged work would only repeat the symptoms of these bottlenecks.
        limits = [Finding(FindingKind.BOTTLENECK, text) for text in limit_texts]
        others = [finding for finding in found if finding.kind is not FindingKind.MISSED_ROUND]
        return [*limits, *others, *_find_memory_waits(recent)]
    return [
        *found,
        *_find_unmerged_learners(view),
        *_find_starved_fragments(view),
        *_find_low_yield(view, recent),
        *_find_memory_waits(recent),
    ]


def _find_learner_problems(view: RunView) -> Iterator[Finding]:
    for kind, texts in (
        (FindingKind.DISAGREEMENT, learner_problems.describe_disagreements(view)),
        (FindingKind.REFUSED, learner_problems.describe_refusals(view)),
        (FindingKind.REFUSED, learner_problems.describe_other_data(view)),
        (FindingKind.WASTED, view.alerts.wasted),
        (FindingKind.OTHER_UNITS, learner_problems.describe_other_units(view)),
        (FindingKind.WRONG_PACE, learner_problems.describe_wrong_pace(view)),
        (FindingKind.MISSED_ROUND, learner_problems.describe_missed_rounds(view)),
        (FindingKind.LOST_WORK, learner_problems.describe_lost_work(view)),
    ):
        for text in abridge(texts):
            yield Finding(kind, text)


def _find_unmerged_learners(view: RunView) -> Iterator[Finding]:
    """Detect ready learners that have not been merged for a long time. A refusal is reported elsewhere."""
    for (name, _), session in sorted(view.sessions.items()):
        if not session.is_ready or session.outcomes.was_last_refused:
            continue
        rounds = unmerged_slots(view, session) / view.fragments
        if rounds >= UNMERGED_ROUNDS:
            why = explain_unmerged(view, [name])
            yield Finding(FindingKind.UNMERGED, f"{name} has not been merged for {rounds:.0f} rounds; {why}")


def _find_starved_fragments(view: RunView) -> Iterator[Finding]:
    """Detect fragments with much lower participation than the others."""
    overall = view.participation.overall.mean
    if not overall:
        return
    for fragment, share in sorted(view.participation.by_fragment.items()):
        if share.mean is None or share.slots < UNMERGED_ROUNDS or share.mean >= STARVED_SHARE * overall:
            continue
        counts = Counter(
            {key.reason: count for key, count in view.history.unmerged.items() if key.fragment == fragment}
        )
        why = _describe_most_common(counts) if counts else "no contribution was announced"
        yield Finding(
            FindingKind.STARVED_FRAGMENT,
            f"fragment {fragment} has a participation of {share.mean:.2f}, with {overall:.2f} overall; {why}",
        )


def _find_low_yield(view: RunView, recent: SlotWindow) -> Iterator[Finding]:
    """Detect that much work is not merged. In the first rounds, most work only waits for its fragment's turn."""
    if view.progress.closed_slot < UNMERGED_ROUNDS * view.fragments or view.fleet.excluded:
        return
    if recent.merged_share is not None and recent.merged_share < MERGED_SHARE_MIN:
        why = explain_unmerged(view, {key.name for key in view.history.unmerged})
        yield Finding(
            FindingKind.LOW_YIELD,
            f"only {recent.merged_share:.0%} of what was computed in the last {len(recent.rows)} slots was merged; "
            f"{why}",
        )


def _find_memory_waits(recent: SlotWindow) -> Iterator[Finding]:
    if not recent.slot_ns:
        return
    delayed = [row for row in recent.rows if row.held_ns > recent.slot_ns]
    if len(delayed) > DELAYED_SHARE_MAX * len(recent.rows):
        mean_s = sum(row.held_ns for row in delayed) / len(delayed) / 1e9
        yield Finding(
            FindingKind.MEMORY,
            f"{len(delayed)} of the last {len(recent.rows)} slots waited for free memory in the syncer, {mean_s:.1f} s "
            "on average; give it more (--memory)",
        )
