"""Tracks whether the syncer is reachable, and decides when to give up on it (R28)."""

from enum import Enum, auto

from atoll.protocol.config import SYNCER_WAIT_NS, RunConfig
from atoll.protocol.messages import RefusalKind

MAY_HAVE_FINISHED = "this learner has reached the end of the run, which may have finished without it"
RETURN_TIMEOUTS = 12
"""Time that a syncer's restart may take, in liveness timeouts.

Learners wait at least that long, because the new syncer fetches the model from them.
"""


class Pause(Enum):
    """Why the syncer keeps a learner from training (R50)."""

    NONE = auto()
    HELD = auto()
    SPARE = auto()
    """The learner has lost its session, and another site has taken its share."""
    ENDING = auto()
    """A syncer leads again, but has not served its model yet. Loading a large one takes minutes."""


class SyncerContact:
    """One session's contact with the syncer."""

    def __init__(self, config: RunConfig, *, wait_ns: int = SYNCER_WAIT_NS) -> None:
        self._config = config
        self._wait_ns = wait_ns
        self._lost_at_ns: int | None = None
        self._at_end_since_ns: int | None = None
        self.awaits_agent = False
        """Whether the agent has died, and the next one has not yet reported on its connection."""
        self._pause = Pause.NONE
        self._stranded_at_ns: int | None = None
        """Since when nothing can end this learner's pause: a syncer refuses it, or a spare gets no answer."""

    @property
    def is_paused(self) -> bool:
        """Whether the learner must wait for the end of a pause. No syncer is overdue meanwhile."""
        return self._pause is not Pause.NONE

    @property
    def is_pause_beginning(self) -> bool:
        """Whether the syncer that has announced a pause is still there, and merges the learners' last work."""
        return self._pause is Pause.HELD and self.connected

    @property
    def connected(self) -> bool:
        """Whether the agent has a connection."""
        return self._lost_at_ns is None

    def disconnect(self, refusal: RefusalKind | None, now_ns: int) -> None:
        """Record a lost connection or a failed attempt, with the refusal if a syncer has answered."""
        if self._lost_at_ns is None:
            self._lost_at_ns = now_ns
        if refusal is RefusalKind.PAUSED:
            self.pause()
        elif refusal is RefusalKind.SPARE:
            self.pause(Pause.SPARE)
        elif self._stranded_at_ns is None and (refusal is not None or self._pause is Pause.SPARE):
            self._stranded_at_ns = now_ns

    def pause(self, pause: Pause = Pause.HELD) -> None:
        self._pause = pause
        self._stranded_at_ns = None
        self._at_end_since_ns = None

    def record_served_model(self) -> None:
        """End a pause that waits only for the syncer's model."""
        if self._pause is Pause.ENDING:
            self._pause = Pause.NONE

    def reconnect(self) -> None:
        """Record that the syncer is back."""
        if self.is_paused:
            self._pause = Pause.ENDING
        self._stranded_at_ns = None
        self.awaits_agent = False
        self._lost_at_ns = None
        self._at_end_since_ns = None

    def record_position(self, now_ns: int, *, is_at_end: bool) -> None:
        """Record whether the learner has trained to the end of the run, as far as it knows."""
        if not is_at_end or self.is_paused:
            self._at_end_since_ns = None
        elif self._at_end_since_ns is None:
            self._at_end_since_ns = now_ns

    def is_overdue(self, now_ns: int) -> bool:
        """Return whether the syncer has been away for longer than a restart or a takeover takes."""
        return self._is_offline_for(RETURN_TIMEOUTS * self._config.liveness_timeout_ns, now_ns)

    def _is_offline_for(self, span_ns: int, now_ns: int) -> bool:
        since_ns = self._stranded_at_ns if self.is_paused else self._lost_at_ns
        return since_ns is not None and now_ns >= since_ns + span_ns

    def has_timed_out(self, now_ns: int) -> bool:
        """Return whether the syncer has been away for as long as the user allows."""
        return self._is_offline_for(self._wait_ns, now_ns)

    def reason_to_give_up(self, now_ns: int) -> str | None:
        """Return why a learner that has not seen the last slot should stop waiting for it; None if it should go on."""
        limit = f"for {self._wait_ns / 1e9:.0f} s (offline_timeout_s)"
        if self.has_timed_out(now_ns):
            reason = f"the syncer has been away {limit}"
            return reason if self._at_end_since_ns is None else f"{reason}, and {MAY_HAVE_FINISHED}"
        # A syncer that answers may need a moment for its last slot, however short the user's limit is.
        patience_ns = max(self._wait_ns, RETURN_TIMEOUTS * self._config.liveness_timeout_ns)
        if self._at_end_since_ns is not None and now_ns >= self._at_end_since_ns + patience_ns:
            return f"this learner has reached the end of the run, but the syncer has merged nothing {limit}"
        return None
