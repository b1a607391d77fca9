"""Decides whether and when the agent reconnects.

Training must survive the syncer's failures. So once the agent has had a session, it retries after every refusal except
those in FINAL_REFUSALS (R28).
"""

from atoll.protocol.messages import WAITING_REFUSALS, RefusalKind, Refuse
from atoll.protocol.site_link.agent_messages import StreamLost

BACKOFF_FIRST_NS = 100_000_000
BACKOFF_LAST_NS = 2_000_000_000
"""Longest delay between two attempts while no syncer answers."""
REFUSED_FIRST_NS = 1_000_000_000
REFUSED_LAST_NS = 30_000_000_000
"""Longest delay between two attempts after a refusal."""
NAME_RETRY_NS = 500_000_000
"""Delay between two attempts to join under a name that is still in use."""
PAUSED_RETRY_NS = 1_000_000_000
"""Delay between two attempts while the run is paused. It does not grow, because the site's GPUs are waiting."""
FINAL_REFUSALS = (
    RefusalKind.FINISHED,
    RefusalKind.REPLACED,
    RefusalKind.DATA,
    RefusalKind.NEW_PLAN,
    RefusalKind.OTHER_PLAN,
    RefusalKind.CHECKPOINT,
    RefusalKind.TICKET,
)
"""Refusals that end a granted session: its run is over, its name has a newer session, its data, plan or checkpoint
does not fit, or its site is locked out."""


class Reconnects:
    """Two exponential backoffs: a short one for a syncer that does not answer, and a long one for refusals.

    Args:
        name_wait_ns: How long the agent waits for its name to become free, from its start.
    """

    def __init__(self, name_wait_ns: int) -> None:
        self._name_wait_ns = name_wait_ns
        self._started_ns: int | None = None
        self._backoff_ns = BACKOFF_FIRST_NS
        self._refusal_backoff_ns = REFUSED_FIRST_NS
        self._refusal: Refuse | None = None
        """Refusal that the syncer sent before it closed the newest stream."""

    @property
    def is_started(self) -> bool:
        return self._started_ns is not None

    def start(self, now_ns: int) -> None:
        self._started_ns = now_ns

    def is_final(self, refusal: Refuse, now_ns: int, *, has_session: bool) -> bool:
        """Return whether the agent gives up. Before its first session, it retries only for a pause or a busy name."""
        if has_session or refusal.kind in WAITING_REFUSALS:
            return refusal.kind in FINAL_REFUSALS
        assert self._started_ns is not None
        waits_for_name = refusal.kind == RefusalKind.NAME and now_ns < self._started_ns + self._name_wait_ns
        return not waits_for_name

    def on_refused(self, refusal: Refuse) -> None:
        """Keep a refusal that is not final until the syncer closes the stream."""
        self._refusal = refusal

    def on_connected(self) -> None:
        self._refusal = None
        self._backoff_ns = BACKOFF_FIRST_NS

    def on_lost(self, reason: str, *, has_session: bool) -> tuple[StreamLost, int]:
        """Return the notice for the learner, and the delay in nanoseconds before the next attempt."""
        refusal = self._refusal
        self._refusal = None
        if refusal is None:
            delay_ns = self._backoff_ns
            self._backoff_ns = min(2 * delay_ns, BACKOFF_LAST_NS)
            self._refusal_backoff_ns = REFUSED_FIRST_NS
            return StreamLost(reason), delay_ns
        if refusal.kind in WAITING_REFUSALS:
            delay_ns = PAUSED_RETRY_NS
            self._backoff_ns = BACKOFF_FIRST_NS
        elif has_session:
            delay_ns = self._refusal_backoff_ns
            self._refusal_backoff_ns = min(2 * delay_ns, REFUSED_LAST_NS)
        else:
            delay_ns = NAME_RETRY_NS
        return StreamLost(refusal.message, refusal.kind), delay_ns
