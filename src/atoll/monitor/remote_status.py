"""The status for a site that has only a ticket. The site and the syncer do not trust each other."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import msgspec

from atoll.errors import SAME_VERSION, JoinError, SyncerGoneError
from atoll.monitor.remote_model import NetworkReader
from atoll.monitor.run_view import RunView
from atoll.monitor.run_watch import RunWatch
from atoll.monitor.status import Status, status
from atoll.protocol.ticket import WITH_TICKET
from atoll.protocol.validation import one_line

POLL_S = 2.0


def public_status(view: RunView) -> bytes:
    """Return the status as JSON, without the errors of the sites' scripts, which may quote URLs with secrets."""
    spans = (span for spans in view.history.spans.values() for span in spans)
    errors = {f" ({span.reason.detail})" for span in spans if span.state == "ended"}

    def redacted(text: str) -> str:
        for error in sorted(errors, key=len, reverse=True):
            text = text.replace(error, "")
        return WITH_TICKET.sub("TICKET", text)

    return msgspec.json.encode(_with_texts(msgspec.to_builtins(status(view)), redacted))


class RemoteStatus:
    """Asks a syncer for the status. source: as for `access_to`."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._reader = NetworkReader(source)

    def read(self) -> Status:
        """Return the status. Raises JoinError, which is a SyncerGoneError if the syncer does not answer."""
        try:
            return msgspec.convert(_with_texts(msgspec.json.decode(self._reader.status()), one_line), Status)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise JoinError(f"the syncer sent an invalid status ({error}); {SAME_VERSION}") from None

    def follow(self) -> Iterator[Status]:
        """Yield the status until the run is over. While the syncer is offline, the headline says so."""
        watch = RunWatch(self._source, joins=False)
        now = self.read()
        while not watch.over:
            yield now
            time.sleep(POLL_S)
            try:
                now = self.read()
            except SyncerGoneError:
                now = replace(now, level="bad", headline="The syncer does not answer; these are its last figures.")
        yield replace(now, level="good", headline="The run is over; these are the syncer's last figures.")


def _with_texts(value: Any, change: Callable[[str], str]) -> Any:
    if isinstance(value, dict):
        return {key: _with_texts(each, change) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_texts(each, change) for each in value]
    return change(value) if isinstance(value, str) else value
