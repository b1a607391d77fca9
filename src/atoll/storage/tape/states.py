"""The states of a session and the phases of a run. The tape holds their values, as plain strings."""

from __future__ import annotations

from enum import StrEnum


class MemberState(StrEnum):
    """The states of a session, as the syncer sees it."""

    JOINING = "joining"
    READY = "ready"
    IDLE = "idle"
    EXCLUDED = "excluded"
    AWAY = "away"
    ENDED = "ended"


class Phase(StrEnum):
    """The phases of a run."""

    WAITING = "waiting"
    RUNNING = "running"
    DRAINING = "draining"
    FINAL = "final"
    FINISHED = "finished"
    OVER = "over"


class DataKind(StrEnum):
    """Whether the learners of a run share their data. WEIGHTED is private data with a weight for each learner."""

    SHARED = "shared"
    PRIVATE = "private"
    WEIGHTED = "weighted"
