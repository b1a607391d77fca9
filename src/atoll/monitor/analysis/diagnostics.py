"""Diagnoses a run and recommends changes, for the status, the dashboard, the metrics and the summary.

Each finding includes the figure behind it. A setting is recommended only if a trial supports it.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace

from atoll.monitor.analysis import learner_problems, outages, problems
from atoll.monitor.analysis.attendance import (
    Attendance,
    attendance,
    find_absences,
    find_absent_data,
    find_data_gaps,
    find_missing_work,
    unmerged_slots,
)
from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.finding import Finding, FindingKind, Severity, list_names, rank_findings
from atoll.monitor.analysis.loss_problems import evaluation_rise, find_spikes
from atoll.monitor.analysis.recent import SlotWindow, window
from atoll.monitor.analysis.recipe_comparison import find_far_batch
from atoll.monitor.view.data_gaps import UNMERGED_ROUNDS
from atoll.monitor.view.run_view import RunView
from atoll.protocol.reasons import Reason, ReasonCode

SETTLED_SLOTS_MIN = 8
"""Settled slots needed for a diagnosis."""
STARVED_SHARE = 0.5
"""A fragment is starved if its participation is below this share of the mean over all fragments."""
MERGED_SHARE_MIN = 0.8
DELAYED_SHARE_MAX = 0.1
"""Largest acceptable share of slots that wait for memory."""


def findings(view: RunView) -> list[Finding]:
    """Return the current findings, most severe first."""
    found = list(_find_model_problems(view, "RUN"))
    if view.phase.has_syncer:
        found += _find_outages(view)
        found += find_absences(view)
        found = _with_unmerged_learners(view, found)
    found += _find_inefficiencies(view, found)
    return rank_findings(found)


def summary_findings(view: RunView, run: str) -> list[Finding]:
    """Return the findings that have affected the model, which still matter after the syncer's exit."""
    found = _find_model_problems(view, run)
    return rank_findings(
        finding for finding in found if finding.severity > Severity.NOTE or finding.kind is FindingKind.EARLIER
    )


def console_findings(view: RunView) -> list[Finding]:
    """Return the current problems that only the monitor detects. The syncer logs all others itself."""
    return [finding for finding in _find_unlogged_problems(view, "RUN") if finding.severity > Severity.NOTE]


def advice(view: RunView) -> list[Finding]:
    """Return the current findings, or one that says that there is no problem."""
    found = findings(view)
    settled_slots = view.participation.settled_slots
    if settled_slots < SETTLED_SLOTS_MIN:
        if not found:
            text = f"only {settled_slots} slots are settled; diagnostics need {SETTLED_SLOTS_MIN}"
            found.append(Finding(FindingKind.TOO_EARLY, text, Severity.NOTE))
    elif not found:
        found.append(
            Finding(FindingKind.ALL_GOOD, "no problem found with learners, links or the syncer", Severity.NOTE)
        )
    return found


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


def _find_model_problems(view: RunView, run: str) -> Iterator[Finding]:
    yield from problems.find_published_problems(view)
    if view.evaluations.fault is not None:
        yield Finding(FindingKind.EVALUATION, str(view.evaluations.fault.as_problem()))
    yield from problems.find_refused_sites(view)
    derived = list(_find_unlogged_problems(view, run))
    yield from derived
    yield from find_data_gaps(view)
    yield from learner_problems.find_faulty_work(view)
    rise = evaluation_rise(view, run)
    if rise is not None:
        yield Finding(FindingKind.EVALUATION, rise, brief="the held-out loss has risen")
    yield from problems.find_lasting_notices(view)
    yield from outages.find_short_outages(view)
    yield from learner_problems.find_mismatches(view)
    yield from find_far_batch(view)
    limited_names = {finding.learner for finding in derived if finding.kind is FindingKind.BOTTLENECK}
    yield from (finding for finding in find_missing_work(view) if finding.learner not in limited_names)


def _find_unlogged_problems(view: RunView, run: str) -> Iterator[Finding]:
    yield from find_spikes(view, run)
    yield from find_absent_data(view)
    yield from learner_problems.find_empty_work(view)
    yield from _find_bottlenecks(view)


def _find_outages(view: RunView) -> list[Finding]:
    found = list(problems.find_waits(view))
    if not found:  # A wait explains the silence.
        found += outages.find_silent_tape(view)
        found += outages.find_stall(view)
    return [*found, *outages.find_overdue_checkpoint(view), *outages.find_lost_standby(view)]


def _find_bottlenecks(view: RunView) -> Iterator[Finding]:
    limits = bottlenecks(view)
    for limit in limits:
        names = [other.name for other in limits if other.cause == limit.cause]
        brief = f"{list_names(names)} missed many merges because of {limit.cause}"
        yield Finding(FindingKind.BOTTLENECK, limit.text, learner=limit.name, brief=brief)


def _with_unmerged_learners(view: RunView, found: list[Finding]) -> list[Finding]:
    """Give each learner that trains without being merged a critical finding: the one with its cause, or a new one."""
    sessions = view.newest_sessions()
    unexplained = {name for name, state in attendance(view).items() if state is Attendance.UNMERGED}
    result = []
    for finding in found:
        if finding.learner in unexplained and finding.severity > Severity.NOTE:
            unexplained.remove(finding.learner)
            result.append(replace(finding, severity=Severity.CRITICAL))
        else:
            result.append(finding)
    for name in sorted(unexplained):
        rounds = unmerged_slots(view, sessions[name]) / view.fragments
        text = f"{name} has not been merged for {rounds:.0f} rounds; {explain_unmerged(view, [name])}"
        result.append(Finding(FindingKind.UNMERGED, text, Severity.CRITICAL, name))
    return result


def _find_inefficiencies(view: RunView, causes: list[Finding]) -> list[Finding]:
    """Return findings about late and lost work, except for the symptoms of a known bottleneck or outage."""
    found = [Finding(FindingKind.LOST_WORK, text, Severity.NOTE) for text in learner_problems.describe_lost_work(view)]
    is_explained = view.alerts.has_shard_outage or any(cause.kind is FindingKind.BOTTLENECK for cause in causes)
    if not is_explained:
        missed_rounds = learner_problems.describe_missed_rounds(view)
        found += [Finding(FindingKind.MISSED_ROUND, text, Severity.NOTE) for text in missed_rounds]
    if view.participation.settled_slots < SETTLED_SLOTS_MIN:
        return found
    recent = window(view)
    if not is_explained:
        found += _find_starved_fragments(view, recent)
        found += _find_low_yield(view, recent)
    return [*found, *_find_memory_waits(recent)]


def _find_starved_fragments(view: RunView, recent: SlotWindow) -> Iterator[Finding]:
    """Detect fragments with much lower participation than the others, both in the whole run and recently."""
    overall = view.participation.overall.mean
    if not overall:
        return
    for fragment, share in sorted(view.participation.by_fragment.items()):
        if share.mean is None or share.slots < UNMERGED_ROUNDS or share.mean >= STARVED_SHARE * overall:
            continue
        recent_shares = [len(row.merged) / row.ready for row in recent.rows if row.fragment == fragment and row.ready]
        if recent_shares and min(recent_shares) >= STARVED_SHARE * overall:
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
            Severity.NOTE,  # The work may only be late. A lasting cause has its own finding.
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
