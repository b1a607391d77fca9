"""Summarizes a run in sentences."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from atoll.common.units import count
from atoll.monitor.history import LONG_RUN_NS, YIELDED, Absence
from atoll.monitor.run_view import ENDED, RunView
from atoll.monitor.summary import fragment_ledgers, weighted, weighted_tokens
from atoll.protocol.config import AUTO_RATE
from atoll.protocol.reasons import GOOD_ENDS

LISTED_MAX = 3
"""Absences of one learner that are listed individually."""
NAMED_MOST = 5
"""Number of names per group in the headline."""
STANDSTILL_S = 5.0
"""Idle time below which it is not mentioned."""
LATE_S = 2.0
"""Delay after the first slot from which a learner counts as late."""
SLOW_TIMES = 1.5
SPEED_STEPS = 5
"""Steps needed to measure a learner's speed."""


@dataclass(frozen=True, slots=True)
class Narrative:
    """Summary of a run in sentences."""

    headline: str
    learners: list[str]


def duration(seconds: float) -> str:
    """Return `0.4 s`, `12 s`, `4 min 05 s` or `3 h 20 min`."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} min {whole % 60:02d} s"
    return f"{whole // 3600} h {whole % 3600 // 60:02d} min"


def setting(name: str, value: object) -> tuple[str, object]:
    """Return name and value of a setting as displayed."""
    if name.endswith("_ns") and isinstance(value, int):
        return name.removesuffix("_ns"), duration(value / 1e9)
    if (name, value) in (("quorum", 0), ("batch_tokens", 0)) or (name.startswith("outer_") and value == AUTO_RATE):
        return name, "auto"
    return ("learners before slots begin" if name == "learners" else name), value


def story(view: RunView, eval_loss: float | None = None) -> Narrative:
    """Summarize a finished or running run."""
    slow, names = slow_learners(view), sorted({name for name, _ in view.sessions})
    return Narrative(_headline(view, eval_loss, slow), [_learner(view, name, slow.get(name)) for name in names])


def _headline(view: RunView, eval_loss: float | None, slow: Collection[str]) -> str:
    if view.first_ns is None or view.last_ns is None or view.config is None:
        return "Nothing has happened yet."
    names = {name for name, _ in view.sessions}
    wall = duration((view.last_ns - view.first_ns) / 1e9)
    outcome = "was stopped at" if view.stopped else f"was {view.phase} at" if view.phase in ENDED[1:] else "has reached"
    progress = "finished at" if view.progress >= 1 else outcome
    tokens = weighted_tokens(view, fragment_ledgers(view))
    part = f"{100 * tokens['merged'] / tokens['computed']:.1f}% of that work was merged" if tokens["computed"] else ""
    sentences = [
        f"{count(len(names), 'learner')} trained in mode {view.config.mode} for {wall}; the run {progress} "
        f"{view.position}.",
        f"They computed {view.tokens:,} tokens; {part}." if part else "",
        _losses(view, eval_loss),
        _faults(view, slow),
    ]
    return " ".join(text for text in sentences if text)


def _losses(view: RunView, eval_loss: float | None) -> str:
    if eval_loss is not None:
        return f"The held-out loss of the model is {eval_loss:.4f}."
    if view.recent.mean is None:
        return ""
    return f"The training loss is {view.recent.mean:.4f}, averaged over the newest tenth of all tokens."


def _faults(view: RunView, slow: Collection[str]) -> str:
    """Summarize all faults in one sentence."""
    assert view.last_ns is not None
    absences_by_name = {
        name: found for name in view.history.spans if (found := view.history.absences(name, view.last_ns))
    }
    idle = [name for name in view.history.spans if _idle_ns(view, name)]
    groups = {
        "went offline for good": [name for name, absences in absences_by_name.items() if absences[-1].back is None],
        "went offline and came back": [
            name for name, absences in absences_by_name.items() if absences[-1].back is not None
        ],
        "idle for a while": idle,
        "yielded to the machine's owner": [name for name in view.history.spans if _yielded_ns(view, name)],
        "joined late": [name for name in view.history.spans if _late(view, name) is not None],
        "much slower than the fastest": list(slow),
    }
    sentences = [f"{kind}: {_join_names(names)}" for kind, names in groups.items() if names]
    if not absences_by_name:
        sentences.insert(0, "no learner went offline")
    text = "; ".join(sentences)
    return f"{text[0].upper()}{text[1:]}."


def _join_names(names: list[str]) -> str:
    """List the first names."""
    more = len(names) - NAMED_MOST
    return ", ".join(sorted(names)[:NAMED_MOST]) + (f" and {more} more" if more > 0 else "")


def _idle_ns(view: RunView, name: str) -> int:
    """Return how long a learner was connected without training; 0 if that was short."""
    idle_ns = view.history.spent_ns(name, "idle", view.last_ns or 0)
    return idle_ns if idle_ns >= STANDSTILL_S * 1e9 else 0


def _late(view: RunView, name: str) -> int | None:
    """Return when a learner first became ready if that was well after the first slot began."""
    ready_ns, began_ns = view.history.first_ready_ns(name), view.start_ns
    late = ready_ns is not None and began_ns is not None and ready_ns > began_ns + LATE_S * 1e9
    return ready_ns if late else None


def slow_learners(view: RunView) -> dict[str, tuple[float, str]]:
    """Return learners whose steps took at least SLOW_TIMES as long as the fastest learner's: (factor, fastest)."""
    steps: Counter[str] = Counter()
    for (name, _), session in view.sessions.items():
        steps[name] += session.steps
    step_ns = {
        name: view.history.spent_ns(name, "ready", view.last_ns or 0) / count
        for name, count in steps.items()
        if count >= SPEED_STEPS
    }
    fastest = min(step_ns, key=lambda name: step_ns[name], default="")
    times = {name: ns / step_ns[fastest] for name, ns in step_ns.items() if step_ns[fastest]}
    return {name: (found, fastest) for name, found in times.items() if found >= SLOW_TIMES}


def _learner(view: RunView, name: str, slow: tuple[float, str] | None) -> str:
    sessions = [session for (n, _), session in view.sessions.items() if n == name]
    steps, tokens = sum(session.steps for session in sessions), sum(session.tokens for session in sessions)
    share = view.by_learner.get(name)
    merged = f", included in {100 * share.mean:.0f}% of the merges while it was ready" if share and share.mean else ""
    sentences = [f"{name}: {count(steps, 'step')}, {tokens:,} tokens{merged}."]
    speed = f"Its steps took {slow[0]:.1f} times as long as those of {slow[1]}." if slow else ""
    sentences += [_joined(view, name), speed, *_absences(view, name), _idle(view, name)]
    lost = sum(weighted(view, session.end.lost) for session in sessions if session.end is not None)
    if lost:
        sentences.append(f"The work on {lost:,.0f} of its tokens is lost.")
    missed = sum(n for (who, _, outcome, _), n in view.history.outcomes.items() if who == name and outcome == "missed")
    refused = sum(
        n for (who, _, outcome, _), n in view.history.outcomes.items() if who == name and outcome == "refused"
    )
    if missed:
        sentences.append(f"{count(missed, 'contribution')} arrived too late and went into a later merge.")
    if refused:
        why = next((s.last_refusal.with_remedy() for s in reversed(sessions) if s.last_refusal is not None), "")
        sentences.append(
            f"{count(refused, 'contribution')} {'was' if refused == 1 else 'were'} refused; the last: {why}."
        )
    sentences.append(_end(view, name))
    return " ".join(text for text in sentences if text)


def _joined(view: RunView, name: str) -> str:
    late_ns = _late(view, name)
    return f"Joined {_into(view, late_ns)}." if late_ns is not None else ""


def _yielded_ns(view: RunView, name: str) -> int:
    return view.history.spent_ns(name, YIELDED, view.last_ns or 0)


def _idle(view: RunView, name: str) -> str:
    if not _idle_ns(view, name):
        return ""
    spans = [span for span in view.history.spans[name] if span.state == "idle"]
    longest = max(spans, key=lambda span: (span.stop_ns or view.last_ns or 0) - span.start_ns)
    long = duration(_idle_ns(view, name) / 1e9)
    often = f", {len(spans)} times in total, the longest" if len(spans) > 1 else ""
    return f"Idle (connected, but not training) for {long}{often} {_into(view, longest.start_ns)}."


def _absences(view: RunView, name: str) -> list[str]:
    absences_by_name = view.history.absences(name, view.last_ns or 0)
    sentences = [_absence(view, absence) for absence in absences_by_name[:LISTED_MAX]]
    if len(absences_by_name) > LISTED_MAX:
        sentences.append(f"It went offline {len(absences_by_name) - LISTED_MAX} more times.")
    return sentences


def _absence(view: RunView, absence: Absence) -> str:
    at = f"Went offline {_into(view, absence.start_ns)} ({absence.reason})"
    if absence.back is None:
        return f"{at} and {'did not come' if view.phase in ENDED else 'has not come'} back."
    how = " as a new process" if absence.back != absence.generation else ""
    return f"{at} and came back after {duration((absence.stop_ns - absence.start_ns) / 1e9)}{how}."


def _into(view: RunView, now_ns: int) -> str:
    """Describe a point in time, in seconds if the charts use seconds."""
    first_ns, last_ns = view.first_ns or 0, view.last_ns or 0
    at_s = (now_ns - first_ns) / 1e9
    return f"{at_s:.0f} s into the run" if last_ns - first_ns < LONG_RUN_NS else f"{duration(at_s)} into the run"


def _end(view: RunView, name: str) -> str:
    spans = view.history.spans.get(name, [])
    if not spans or spans[-1].state != "ended" or spans[-1].reason.code in GOOD_ENDS:
        return ""
    absences_by_name = view.history.absences(name, view.last_ns or 0)
    if absences_by_name and absences_by_name[-1].back is None:
        return ""
    return f"It left before the end ({spans[-1].reason})."
