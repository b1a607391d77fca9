"""Checks the weights, clipping factors and outer rates of every merge (section 4)."""

import math
import re
from collections import defaultdict
from statistics import median_high
from typing import NamedTuple

from tools.audit.arithmetic import effective_learners
from tools.audit.checks import require, require_close
from tools.audit.files import Line
from tools.audit.run import Run, Session, session_of

GROWTH_LAWS = ((0.5, 0), (2, 0), (0, 0.5), (1, -0.5))
"""Exponents of its steps and its tokens, with which the norm of an honest delta may grow."""
CLIP_RATIO = 1.5
AUTOMATIC = -1
"""The value of `outer_lr` and `outer_momentum` that stands for the schedule."""


class Work(NamedTuple):
    """The figures of a contribution that decide its weight."""

    steps: int
    tokens: int
    rounds: float
    data_weight: float
    """0 with shared data."""
    norm: float


class LastMerge(NamedTuple):
    """A session's newest merge into one fragment."""

    slot: int
    work: Work | None
    """None after a restart of the syncer or an outage, when its figures are not reused."""


class Absence(NamedTuple):
    """A ready learner that is missing from a merge."""

    work: Work
    rounds: float


def check_weights(run: Run) -> None:
    """Check the weights and rates of every merge against the lines before it."""
    check = _WeightCheck(run)
    for line in run.lines:
        check.read(line)


class _WeightCheck:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._is_paper = run.settings["weighting"] == "paper"
        self._states: dict[Session, str] = {}
        self._ready_at_slot: dict[int, list[Session]] = {}
        self._first_slots: dict[Session, int] = {}
        self._last_merges: dict[int, dict[Session, LastMerge]] = defaultdict(dict)
        self._undone: set[tuple[Session, int]] = set()
        self._slot = 0

    def read(self, line: Line) -> None:
        match line["kind"]:
            case "memberline":
                self._states[session_of(line)] = line["state"]
            case "quorumline" | "reopenedline":
                self._slot = line["slot"]
            case "grantline":
                self._first_slots[session_of(line)] = self._slot
            case "resumedline":
                self._restart(line["slot"])
            case "recoveredline":
                self._undone |= {(session_of(outcome), outcome["slot"]) for outcome in line["returned"]}
            case "closedline":
                ready = [session for session, state in self._states.items() if state == "ready"]
                self._ready_at_slot[line["slot"]] = ready
            case "slotline" if line["merged"]:
                self._check_merge(line)

    def _restart(self, slot: int) -> None:
        """Forget all that a restarted syncer does not read from its tape."""
        self._first_slots = dict.fromkeys(self._first_slots, slot)
        for fragment, merges in self._last_merges.items():
            self._last_merges[fragment] = {
                session: LastMerge(merge.slot, None)
                for session, merge in merges.items()
                if (session, merge.slot) not in self._undone
            }

    def _rounds_since_merge(self, session: Session, line: Line) -> float:
        last = self._last_merges[line["fragment"]].get(session)
        since = self._first_slots[session] if last is None else last.slot
        return max(1.0, (line["slot"] - since) / self._run.fragment_count)

    def _previous_work(self, session: Session, line: Line) -> Work | None:
        last = self._last_merges[line["fragment"]].get(session)
        return None if last is None else last.work

    def _work_of(self, contribution: Line, line: Line) -> Work:
        session = session_of(contribution)
        rounds = self._rounds_since_merge(session, line)
        previous = self._previous_work(session, line)
        is_remainder = line["exact"] and rounds == 1 and not self._is_paper  # Only the final round is exact.
        if is_remainder and previous is not None:
            return previous
        clipped_norm = contribution["norm"] * contribution["clip"]
        return Work(
            contribution["c_steps"], contribution["c_tokens"], rounds, contribution["data_weight"], clipped_norm
        )

    def _absences(self, line: Line, present: dict[Session, Work]) -> list[Absence]:
        absences = []
        for session in self._ready_at_slot[line["slot"]]:
            previous = self._previous_work(session, line)
            if previous is not None and session not in present:
                absences.append(Absence(previous, self._rounds_since_merge(session, line) + 1))
        return absences

    def _check_merge(self, line: Line) -> None:
        slot = line["slot"]
        present = {session_of(contribution): self._work_of(contribution, line) for contribution in line["merged"]}
        works = list(present.values())
        absences = self._absences(line, present)
        weights, scale = _paper_weights(works, absences) if self._is_paper else _weights(works, absences)
        lr, momentum = self._outer_rates(line, effective_learners(weights))
        is_after_outage = bool(line["backlog_weight"])
        require(is_after_outage or not line["adopted"], f"slot {slot} adopts a model without an outage")
        if is_after_outage:
            scale = _check_backlog_scale(line)
        else:
            clips = [contribution["clip"] for contribution in line["merged"]]
            weights = [weight * clip * clip for weight, clip in zip(weights, clips, strict=True)]
            recorded = [contribution["weight"] for contribution in line["merged"]]
            require(weights == recorded, f"slot {slot}: a weight is wrong, they must be {weights}")
        rates = [scale, lr, momentum]
        require(rates == [line["scale"], line["lr"], line["momentum"]], f"slot {slot}: scale and rates must be {rates}")
        for session, work in present.items():
            self._last_merges[line["fragment"]][session] = LastMerge(slot, None if is_after_outage else work)

    def _outer_rates(self, line: Line, learners: float) -> tuple[float, float]:
        """Return the outer learning rate and momentum of a merge."""
        lr, momentum = _schedule(self._run.settings["merge"], learners, line["slot"] / self._run.fragment_count)
        if line["adopted"]:
            return 1.0, 0.0
        catches_up = self._run.settings["merge"] == "catch-up"
        if catches_up:  # This follows from measured speeds, which the tape lacks.
            momentum = min(max(line["momentum"], 0.0), 0.8)
        settings = self._run.settings_at(line["slot"])
        if settings["outer_momentum"] != AUTOMATIC:
            momentum = settings["outer_momentum"]
        if catches_up:
            lr += 0.25 * momentum
        if settings["outer_lr"] != AUTOMATIC:
            lr = settings["outer_lr"]
        return lr, momentum


def _check_backlog_scale(line: Line) -> float:
    """Check and return the scale of a merge after an outage. The tape lacks the tokens behind its weights."""
    scale = min(1.0, line["scale"])
    weight = math.fsum(contribution["weight"] / contribution["clip"] ** 2 for contribution in line["merged"])
    require_close(weight / line["backlog_weight"], scale, f"slot {line['slot']}: share of the backlog")
    return scale


def _paper_weights(works: list[Work], absences: list[Absence]) -> tuple[list[float], float]:
    weights = [work.tokens * (work.tokens / work.steps) for work in works]
    return weights, len(works) / (len(works) + len(absences))


def _weights(works: list[Work], absences: list[Absence]) -> tuple[list[float], float]:
    """Return the weights of the present learners, and the scale of their merged delta."""
    weights = [_weight(work) for work in works]
    absent_weights = [_weight(absence.work) for absence in absences]
    is_private = bool(works[0].data_weight)
    if is_private:
        return weights, math.fsum(weights) / math.fsum(weights + absent_weights)
    rounds = [work.rounds for work in works] + [max(absence.work.rounds, absence.rounds) for absence in absences]
    rates = [weight / span for weight, span in zip(weights + absent_weights, rounds, strict=True)]
    influences = [rate * rate for rate in rates]
    scale = math.fsum(influences[: len(works)]) / math.fsum(influences)
    return weights, scale * _boost_for_slow_learners(works, weights)


def _weight(work: Work) -> float:
    freshness = min(1.0, 6 / work.rounds)
    return (work.data_weight or work.tokens / work.rounds) * (freshness * freshness)


def _boost_for_slow_learners(works: list[Work], weights: list[float]) -> float:
    strongest = works[weights.index(max(weights))]
    weighted = list(zip(weights, works, strict=True))
    mean_steps = math.fsum(weight * work.steps for weight, work in weighted) / math.fsum(weights)
    mean_norm = math.fsum(weight * work.norm for weight, work in weighted) / math.fsum(weights)
    if not mean_norm:
        return 1.0
    return max(1.0, min(strongest.steps / strongest.rounds / mean_steps, strongest.norm / mean_norm))


def _schedule(rule: str, learners: float, rounds: float) -> tuple[float, float]:
    """Return a merge rule's default outer learning rate and momentum."""
    if rule == "rda":
        return 0.7, 0.5
    if rule in ("average", "catch-up"):
        return 1.0, 0.0
    require(rule == "orthogonalize", f"this audit lacks the merge rule {rule}: add it to `_schedule` and `merge`")
    warm = min(1.0, rounds / 8)
    final_momentum = min(0.8, 1 - (1 - 0.55) / math.sqrt(math.sqrt(learners)))
    return 1.1 + warm * (0.6 - 1.1), warm * final_momentum


def check_clips(run: Run, line: Line) -> None:
    """Check the factors that shorten the deltas of a merge."""
    by_site = defaultdict(list)
    for contribution in line["merged"]:
        name, _ = session_of(contribution)
        by_site[re.sub(".*@", "@", name)].append(contribution)  # Each of the owner's learners counts as a site.
    has_defaults = (run.settings["mode"], run.settings["weighting"]) == ("decoupled", "auto")
    is_clipping = len(by_site) >= 3 and has_defaults and not line["merged"][0]["data_weight"]
    for site, contributions in by_site.items():
        others = [theirs for other, theirs in by_site.items() if other != site]
        for contribution in contributions:
            expected = _expected_norm(contribution, others) if is_clipping else 0.0
            clip = expected / contribution["norm"] if contribution["norm"] > CLIP_RATIO * expected > 0 else 1.0
            require_close(clip, contribution["clip"], f"slot {line['slot']}: clip")


def _expected_norm(contribution: Line, other_sites: list[list[Line]]) -> float:
    """Return the largest norm that any law of growth predicts from the other sites' contributions."""
    predictions = []
    for law in GROWTH_LAWS:
        usual = median_high(median_high(other["norm"] / _growth(other, law) for other in site) for site in other_sites)
        predictions.append(usual * _growth(contribution, law))
    return max(predictions)


def _growth(contribution: Line, law: tuple[float, float]) -> float:
    steps_exponent, tokens_exponent = law
    return contribution["c_steps"] ** steps_exponent * contribution["c_tokens"] ** tokens_exponent
