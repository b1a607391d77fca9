"""The measurements of a campaign. result.json has those that the docs quote."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, NamedTuple

from benchmarks.campaign.plan import Branch


class EventKind(StrEnum):
    KILL = "a site is killed"
    KILL_WITH_DISK = "a site is killed, and loses its disk"
    TERMINATION = "a site gets SIGTERM"
    SYNCER_OUTAGE = "syncer silent"
    DATA_OUTAGE = "data unreachable"
    BATCH_DOUBLING = "batch doubled"
    ROLLBACK = "rollback"
    FORK = "fork"


PREEMPTIONS = (EventKind.KILL, EventKind.TERMINATION, EventKind.KILL_WITH_DISK)


class Event(NamedTuple):
    kind: EventKind
    elapsed_s: int
    tokens: int
    """The run's position at that time."""


class SavedModel(NamedTuple):
    branch: Branch
    tokens: int
    path: str


class Point(NamedTuple):
    branch: Branch
    tokens: int
    loss: float


@dataclass(frozen=True)
class Repeats:
    """Counts of documents along one branch, without the work that was rolled back."""

    documents: int
    after_kills: int
    """Documents that were read again after a site that had read them was killed."""
    others: int


@dataclass(frozen=True)
class BranchCounts:
    recipe_tokens: int
    trained_tokens: int
    """Tokens in the model, according to the run's summary."""
    computed_tokens: int
    """Tokens that the sites have logged along this branch. They include the work that kills have lost."""
    killed_tokens: int
    repeats: Repeats


@dataclass(frozen=True)
class History:
    """The course of a campaign with Atoll."""

    circumstances: dict[str, Any]
    elapsed_s: int
    events: list[Event]
    rolled_back_tokens: int
    counts: dict[Branch, BranchCounts]


@dataclass(frozen=True)
class Result:
    history: History
    loss_by_lr: dict[float, float]
    """Final loss of plain torchtitan's main branch."""
    plain: list[Point]
    atoll: list[Point]
    samples: dict[Branch, str]

    def gap(self, branch: Branch) -> float:
        """Return how far Atoll's final held-out loss is above plain torchtitan's, as a share of that."""
        return final_loss(self.atoll, branch) / final_loss(self.plain, branch) - 1


def final_loss(curve: list[Point], branch: Branch) -> float:
    return next(point.loss for point in reversed(curve) if point.branch is branch)
