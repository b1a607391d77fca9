"""Follows whether a run is online or over, without joining it."""

from __future__ import annotations

import threading
import time

import grpc

from atoll.errors import AtollError, ConfigError, JoinError
from atoll.network.endpoint import Endpoint
from atoll.network.route import HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import WATCHED, WatchQuery
from atoll.protocol.codec import encode
from atoll.protocol.messages import PROTOCOL_VERSION
from atoll.protocol.ticket import OVER, access_to, is_over, is_path

RETRY_FIRST_S = 0.5
RETRY_LAST_S = 30.0


class RunWatch:
    """Keeps one call to the syncer open, in a thread. source: as for `access_to`.

    joins: whether this machine will train, which a read-only ticket does not allow.
    """

    def __init__(self, source: str, *, joins: bool = True) -> None:
        self._source = source
        self._method = "Watch" if joins else "Follow"
        self.online = self.over = False
        self._problem: tuple[str, float] = "", 0.0
        self._refusal: AtollError | None = None
        threading.Thread(target=self._follow, name="atoll-watch", daemon=True).start()

    def problem(self) -> tuple[str, float]:
        """Return why the syncer does not answer ("" if it does), and since when by time.monotonic().

        Raises JoinError or ConfigError if this machine can never join.
        """
        if self._refusal is not None:
            raise self._refusal
        return self._problem

    def _follow(self) -> None:
        delay_s = RETRY_FIRST_S
        while self._refusal is None:
            problem = self._attempt()
            if self.over:
                return
            delay_s = RETRY_FIRST_S if self.online and problem else min(2 * delay_s, RETRY_LAST_S)
            self.online = not problem
            self._problem = (problem, self._problem[1] or time.monotonic()) if problem else ("", 0.0)
            time.sleep(delay_s)

    def _attempt(self) -> str:
        """Watch until the call ends. Returns why it did; empty if the syncer is online, but has too many watchers."""
        if self._source == OVER or (is_path(self._source) and is_over(self._source)):
            self.over = True
            return ""
        try:
            access = access_to(self._source)
            error = self._watch(Endpoint(access), access.run_id)
        except ConfigError as wrong:
            self._refusal = wrong
            return str(wrong)
        except AtollError as missing:
            return str(missing)
        if error is None:
            return ""
        if error.final:
            self._refusal = JoinError(f"cannot join the run at {access.address}. {error}")
        return f"no syncer answers at {access.address}. {error}"

    def _watch(self, syncer: Endpoint, run_id: str) -> HopError | None:
        try:
            with syncer.blocking_channel(wire_channel.CONTROL_OPTIONS) as channel:
                call = channel.unary_stream(f"/{wire_channel.CONTROL}/{self._method}")
                for data in call(encode(WatchQuery(PROTOCOL_VERSION, run_id)), metadata=syncer.metadata):
                    self.over = WATCHED.read(data).over
                    self.online = True
                    self._problem = ("", 0.0)
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                return None
            if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
                return HopError("syncer", syncer.failure(error.code(), error.details()).text, final=True)
            return syncer.failure(error.code(), error.details())
        except HopError as error:
            return error
        return syncer.failure(grpc.StatusCode.OK, None)
