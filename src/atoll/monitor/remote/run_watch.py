"""Follows whether a run is online or over, without joining it."""

import threading
import time
from typing import NamedTuple

import grpc

from atoll.common.version import __version__
from atoll.errors import AtollError, ConfigError, JoinError
from atoll.network.endpoint import Endpoint
from atoll.network.route import Hop, HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import WATCHED, WatchQuery
from atoll.protocol.codec import encode
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.ticket import OVER, access_to, is_known_to_be_over, is_path
from atoll.protocol.versions import PROTOCOL_VERSION

RETRY_FIRST_S = 0.5
RETRY_MAX_S = 30.0


class SyncerOutage(NamedTuple):
    """Why the syncer does not answer, and since when by time.monotonic()."""

    cause: str
    since_s: float


class RunWatch:
    """Keeps one call to the syncer open, in a thread.

    Args:
        source: A ticket, the syncer's address, or the run's directory.
        will_train: Whether this machine is going to join, which a read-only ticket does not allow.
        retry_max_s: Longest pause between two attempts.
    """

    def __init__(self, source: str, *, will_train: bool = True, retry_max_s: float = RETRY_MAX_S) -> None:
        self._retry_max_s = retry_max_s
        self._source = source
        self._method = "Watch" if will_train else "Follow"
        self.is_online = False
        self.is_over = False
        self.is_untrained = False
        """Whether the syncer has answered that the run has made no progress yet."""
        self.recipe_options: RecipeOptions | None = None
        """None until the syncer has answered."""
        self._outage: SyncerOutage | None = None
        self.refusal: AtollError | None = None
        """Why this machine can never join, if so."""
        threading.Thread(target=self._watch_until_over, name="atoll-watch", daemon=True).start()

    def outage(self) -> SyncerOutage | None:
        """Return the current outage, if any. Raises JoinError or ConfigError if this machine can never join."""
        if self.refusal is not None:
            raise self.refusal
        return self._outage

    def _watch_until_over(self) -> None:
        delay_s = RETRY_FIRST_S
        while self.refusal is None:
            cause = self._watch_once()
            if self.is_over:
                return
            has_just_gone = self.is_online and cause is not None
            delay_s = RETRY_FIRST_S if has_just_gone else min(2 * delay_s, self._retry_max_s)
            if cause is None:
                self._mark_online()
            else:
                self._mark_offline(cause)
            time.sleep(delay_s)

    def _mark_online(self) -> None:
        self.is_online = True
        self._outage = None

    def _mark_offline(self, cause: str) -> None:
        self.is_online = False
        since_s = time.monotonic() if self._outage is None else self._outage.since_s
        self._outage = SyncerOutage(cause, since_s)

    def _watch_once(self) -> str | None:
        """Watch until the call ends, and return why the syncer is unreachable.

        Returns None if there is no outage: the run is known to be over, or the syncer just has too many watchers.
        """
        if self._source == OVER or (is_path(self._source) and is_known_to_be_over(self._source)):
            self.is_over = True
            return None
        try:
            access = access_to(self._source)
            failure = self._stream_from(Endpoint(access), access.run_id)
        except ConfigError as error:
            self.refusal = error
            return str(error)
        except AtollError as error:
            return str(error)
        if failure is None:
            return None
        if failure.final:
            self.refusal = JoinError(f"cannot join the run at {access.address}. {failure}")
        return f"no syncer answers at {access.address}. {failure}"

    def _stream_from(self, syncer: Endpoint, run_id: str) -> HopError | None:
        """Follow one call to its end. Returns its failure, or None if the syncer has too many watchers."""
        try:
            with syncer.blocking_channel(wire_channel.CONTROL_OPTIONS) as channel:
                call = channel.unary_stream(f"/{wire_channel.CONTROL}/{self._method}")
                for data in call(encode(WatchQuery(PROTOCOL_VERSION, run_id, __version__)), metadata=syncer.metadata):
                    watched = WATCHED.read(data)
                    self.is_over = watched.over
                    self.is_untrained = watched.is_untrained
                    self.recipe_options = watched.recipe_options
                    self._mark_online()
        except grpc.RpcError as error:
            if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:
                return None
            if error.code() is grpc.StatusCode.FAILED_PRECONDITION:
                refusal = syncer.failure(error.code(), error.details())
                return HopError(Hop.SYNCER, refusal.text, final=True)
            return syncer.failure(error.code(), error.details())
        except HopError as error:
            return error
        return syncer.failure(grpc.StatusCode.OK, None)
