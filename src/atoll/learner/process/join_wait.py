"""Explains why a learner that has no session yet must wait, and ends the wait of a spare whose syncer is gone."""

import logging
from collections.abc import Iterable

from atoll.common.units import duration
from atoll.errors import SyncerGoneError
from atoll.learner.process.log_lines import log_pause
from atoll.protocol.messages import WAITING_REFUSALS, RefusalKind
from atoll.protocol.site_link.agent_messages import StreamLost

_log = logging.getLogger("atoll")


class JoinWait:
    """A wait in a pause, which has no time limit (R50), or as a spare, which has `timeout_s` without a syncer."""

    def __init__(self, address: str, timeout_s: float) -> None:
        self._address = address
        self._timeout_s = timeout_s
        self._answer: StreamLost | None = None
        """The syncer's newest reason for the wait."""
        self._silent_since_s: float | None = None

    def receive(self, items: Iterable[object], now_s: float) -> None:
        """Handle the agent's events. Raises SyncerGoneError once the time is up. now_s: from time.monotonic()."""
        for item in items:
            if isinstance(item, StreamLost) and item.refusal in WAITING_REFUSALS:
                self._on_answer(item)
            elif isinstance(item, StreamLost):
                self._on_silence(now_s)
        if self._silent_since_s is not None and now_s >= self._silent_since_s + self._timeout_s:
            raise SyncerGoneError(
                f"no syncer has answered this spare at {self._address} for {duration(self._timeout_s)} "
                "(offline_timeout_s); if the run is not over, start its syncer and repeat this command"
            )

    def _on_answer(self, answer: StreamLost) -> None:
        is_news = self._answer is None or answer.reason != self._answer.reason
        if is_news or self._silent_since_s is not None:
            log_pause(answer.reason)
        self._answer = answer
        self._silent_since_s = None

    def _on_silence(self, now_s: float) -> None:
        is_spare = self._answer is not None and self._answer.refusal is RefusalKind.SPARE
        if is_spare and self._silent_since_s is None:
            self._silent_since_s = now_s
            _log.warning(
                "the syncer at %s does not answer, so the run may be over; this spare waits for up to %s "
                "(offline_timeout_s)",
                self._address,
                duration(self._timeout_s),
            )
