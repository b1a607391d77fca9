"""A finding is one entry of the list from which the headline, the warnings, the metric and the summary are made."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from atoll.protocol.problems import ProblemKind

LISTED_MAX = 3
"""Number of findings of one kind, or of names, that are listed individually."""
HARMFUL_SHARE = 0.1
"""Share of the run for which a site's data or work must have been missing to stay in the summary."""


class Severity(IntEnum):
    """How urgently a finding needs a person."""

    NOTE = 0
    """Green: there is nothing to do, usually because the cause is gone."""
    WARNING = 1
    """Yellow: the run trains, but its model gets worse, or it is at risk."""
    CRITICAL = 2
    """Red: the run, or one of its sites, adds nothing to the model."""


class FindingKind(StrEnum):
    """The subject of a finding that the monitor derives. The syncer's own problems have a `ProblemKind`."""

    EVALUATION = "evaluation"
    SPIKE = "spike"
    OVERDUE_CHECKPOINT = "checkpoint"
    SILENT_TAPE = "silent"
    NO_MERGES = "no merges"
    LOST_STANDBY = "standby"
    ABSENT = "absent"
    ABSENT_DATA = "absent data"
    REFUSED_SITE = "refused site"
    EMPTY_WORK = "empty work"
    BOTTLENECK = "bottleneck"
    DISAGREEMENT = "faulty"
    REFUSED = "refused"
    WASTED = "wasted"
    HARM = "harm"
    OTHER_UNITS = "units"
    WRONG_PACE = "pace"
    MISSED_ROUND = "missed round"
    LOST_WORK = "left"
    UNMERGED = "unmerged"
    STARVED_FRAGMENT = "starved"
    LOW_YIELD = "yield"
    MEMORY = "memory"
    EARLIER = "earlier"
    TOO_EARLY = "early"
    ALL_GOOD = "good"


class Alert(StrEnum):
    """The label of a finding in the metrics and the summary. Findings with the same kind of remedy share one."""

    SYNCER = "syncer"
    ABSENT = "absent"
    REFUSED = "refused"
    SLOW = "slow"
    DATA = "data"
    RECIPE = "recipe"
    FAULTY = "faulty"
    LOSS = "loss"
    OTHER = "other"


KINDS_BY_ALERT: dict[Alert, tuple[FindingKind | ProblemKind, ...]] = {
    Alert.SYNCER: (
        FindingKind.NO_MERGES,
        FindingKind.SILENT_TAPE,
        FindingKind.OVERDUE_CHECKPOINT,
        FindingKind.MEMORY,
        FindingKind.LOST_STANDBY,
        ProblemKind.SHARD,
    ),
    Alert.ABSENT: (FindingKind.ABSENT, FindingKind.ABSENT_DATA),
    Alert.REFUSED: (FindingKind.REFUSED_SITE, ProblemKind.TICKET),
    Alert.SLOW: (FindingKind.BOTTLENECK, FindingKind.UNMERGED, FindingKind.STARVED_FRAGMENT, ProblemKind.SITE_NETWORK),
    Alert.DATA: (FindingKind.WASTED, ProblemKind.FILES, ProblemKind.REPEATS),
    Alert.RECIPE: (
        FindingKind.WRONG_PACE,
        FindingKind.OTHER_UNITS,
        ProblemKind.BATCH,
        ProblemKind.LEARNING_RATE,
        ProblemKind.OPTIMIZER,
    ),
    Alert.FAULTY: (FindingKind.DISAGREEMENT, FindingKind.REFUSED, FindingKind.EMPTY_WORK, ProblemKind.SKIPPED_STEPS),
    Alert.LOSS: (FindingKind.SPIKE, FindingKind.EVALUATION),
}


@dataclass(frozen=True, slots=True)
class Finding:
    """One problem with its remedy."""

    kind: FindingKind | ProblemKind
    text: str
    """Observation, figure and remedy."""
    severity: Severity = Severity.WARNING
    learner: str = ""
    """The learner that it is about; empty if that is unknown, or if there are several."""
    brief: str = ""
    """A clause for the headline, if the text is too long for it."""
    is_blocking: bool = False
    """Whether it explains why the run waits."""
    cause: str = ""
    """The text without its remedy, for progress lines. Only a finding without a brief needs it."""
    omitted: tuple[Finding, ...] = ()
    """The findings for which this one stands in a short list."""

    @property
    def alert(self) -> Alert:
        return next((alert for alert, kinds in KINDS_BY_ALERT.items() if self.kind in kinds), Alert.OTHER)


def note_past_problem(cause: str) -> Finding:
    """Return the note about a problem that needs no action any longer, but has affected the model."""
    return Finding(FindingKind.EARLIER, f"earlier in the run: {cause}", Severity.NOTE)


def rank_findings(found: Iterable[Finding]) -> list[Finding]:
    """Return the findings, worst first. Beyond LISTED_MAX of a derived kind, one finding stands for the rest."""
    by_kind = defaultdict[FindingKind | ProblemKind, list[Finding]](list)
    for finding in sorted(found, key=_urgency, reverse=True):
        by_kind[finding.kind].append(finding)
    listed = []
    for kind, group in by_kind.items():
        omitted = group[LISTED_MAX:]
        if omitted and isinstance(kind, FindingKind) and kind is not FindingKind.EARLIER:
            listed += group[:LISTED_MAX]
            text = f"{len(omitted)} more: see the dashboard"
            listed.append(Finding(kind, text, omitted[0].severity, omitted=tuple(omitted)))
        else:
            listed += group
    return sorted(listed, key=_urgency, reverse=True)


def _urgency(finding: Finding) -> tuple[bool, Severity]:
    return finding.is_blocking, finding.severity


def list_names(names: Sequence[str]) -> str:
    """Return a text such as "a, b, c and 2 more"."""
    listed = ", ".join(names[:LISTED_MAX])
    return listed if len(names) <= LISTED_MAX else f"{listed} and {len(names) - LISTED_MAX} more"
