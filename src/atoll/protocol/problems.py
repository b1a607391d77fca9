"""Problems that last, such as a wait without a time limit.

A notice is shown once. A problem stays in the status and at every site until its cause is gone.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from msgspec import Meta

PROBLEMS_MAX = 16


class ProblemKind(StrEnum):
    """The subject of a problem, from which the monitor derives its alert."""

    OTHER = "other"
    SHARD = "shard"
    TICKET = "ticket"
    FILES = "files"
    SKIPPED_STEPS = "skipped steps"
    SITE_NETWORK = "site network"
    BATCH = "batch"
    INTERVAL = "interval"
    REPEATS = "repeats"
    LEARNING_RATE = "learning rate"
    OPTIMIZER = "optimizer"
    """Like LEARNING_RATE, it is found only on the tapes of 0.12 and older."""
    UNUSED_CHECKPOINT = "unused checkpoint"

    @classmethod
    def _missing_(cls, value: object) -> ProblemKind:
        """Read the kinds of other versions, which stored tapes have."""
        return cls.OTHER


SLOW_SYNCER = "syncer"
"""The subject of a stretched interval for which no site is to blame."""
INHERITED_KINDS = frozenset(
    {
        ProblemKind.BATCH,
        ProblemKind.UNUSED_CHECKPOINT,
    }
)
"""Problems that a new syncer takes over, because it would detect them late or never. Their key is their kind."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A lasting problem of the run. Its texts are for people, and no decision may depend on them."""

    cause: str
    """A short clause for the status's headline, such as "part-13.parquet cannot be decoded, and is skipped"."""
    remedy: str | None
    """The way out, such as "repair or remove the file"; None if the cause is gone."""
    is_blocking: bool = False
    """Whether the run, or one of its sites, makes no progress until the problem is solved."""
    kind: ProblemKind = ProblemKind.OTHER
    subject: str = ""
    """Tells problems of one kind apart, such as those of two sites. It stays the same while the cause changes."""

    @property
    def is_past(self) -> bool:
        """Whether only its effect on the model is left."""
        return self.remedy is None

    def __str__(self) -> str:
        return self.cause if self.is_past else f"{self.cause}; {self.remedy}"


@dataclass(frozen=True, slots=True)
class Problems:
    """All current problems of the run. Sent whenever they change, and after Welcome if there are any."""

    problems: Annotated[tuple[Problem, ...], Meta(max_length=PROBLEMS_MAX)] = ()
