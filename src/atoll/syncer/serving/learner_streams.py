"""Delivers the machine's messages to learners, and keeps the shards informed of the learners' sessions."""

from dataclasses import replace

from atoll.protocol.messages import (
    WAITING_REFUSALS,
    Advice,
    RefusalKind,
    Refuse,
    SessionId,
    ShardsAt,
    SyncerMessage,
    Welcome,
)
from atoll.protocol.sites import site_of_name
from atoll.protocol.validation import one_line
from atoll.syncer.serving.control_service import ControlService, ControlStream
from atoll.syncer.serving.remote_shards import RemoteShards
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.shard.host import ShardHost

UNLOGGED_KINDS = (RefusalKind.EVICTED, RefusalKind.TICKET, RefusalKind.NEW_PLAN)
"""Refusals that the user has already been notified of, or has asked for."""
UNRECORDED_KINDS = (RefusalKind.FINISHED, *WAITING_REFUSALS, RefusalKind.REPLACED, RefusalKind.DATA)
"""Refusals that only follow from the state of a session or of the run, which the status shows anyway."""


class LearnerStreams:
    """The sending side of all control streams. Messages to a stream that has ended are dropped."""

    shards: ShardHost | RemoteShards
    """Set once the run has a model, and so before the first Welcome."""

    def __init__(self, control: ControlService, log: ThrottledLog) -> None:
        self.control = control
        self._log = log
        self._refusals = control.refusals
        self._sessions: dict[int, SessionId] = {}
        """The session of each stream that has been welcomed."""

    def send(self, number: int, message: SyncerMessage, holder: str) -> None:
        """Send a message on a stream. A Welcome gets the term's `holder`, and opens the shards to the session."""
        stream = self.control.streams.get(number)
        if stream is None:
            return
        if isinstance(message, Welcome):
            session = SessionId(stream.hello.name, message.generation)
            self._sessions[number] = session
            self._refusals.forget(site_of_name(session.name), session.name)
            self.shards.session_opened(session, stream.hello.site, stream.hello.bytes_s)
            stream.send(replace(message, holder=holder))
            self._send_shard_addresses(stream)
            return
        stream.send(message)
        if isinstance(message, Refuse):
            self.log_refusal(stream, message)

    def log_refusal(self, stream: ControlStream, refusal: Refuse) -> None:
        """Show a refusal on this machine too, once per learner and minute, because learners retry."""
        if refusal.kind in UNLOGGED_KINDS:
            return
        name = stream.hello.name
        self._log.write(stream.peer, f"learner {name} was refused: {refusal.message}", name)
        if refusal.kind is RefusalKind.NAME:
            self._refusals.record(site_of_name(name), refusal.message)
        elif refusal.kind is RefusalKind.OTHER_PLAN:
            self._refusals.record(site_of_name(name), refusal.message, name, stream.hello.proposal)
        elif refusal.kind not in UNRECORDED_KINDS:
            self._refusals.record(site_of_name(name), refusal.message, name)

    def advise_everyone(self, advice: Advice) -> None:
        """Send a message for the user to all learners at once, without waiting for the tape."""
        for stream in self._welcomed_streams():
            stream.send(Advice(one_line(advice.text), advice.kind))

    def announce_shards(self) -> None:
        """Send the shards' current addresses to all learners."""
        for stream in self._welcomed_streams():
            self._send_shard_addresses(stream)

    def close(self, number: int) -> None:
        """End a stream after the messages sent so far."""
        stream = self.control.streams.get(number)
        if stream is not None:
            stream.close()

    def close_all(self) -> None:
        for stream in self.control.streams.values():
            stream.close()

    def forget(self, number: int) -> None:
        """Record that a stream has ended."""
        session = self._sessions.pop(number, None)
        if session is not None:
            self.shards.session_closed(session)

    def _welcomed_streams(self) -> list[ControlStream]:
        return [self.control.streams[number] for number in self._sessions if number in self.control.streams]

    def _send_shard_addresses(self, stream: ControlStream) -> None:
        if isinstance(self.shards, RemoteShards):
            stream.send(ShardsAt(self.shards.addresses))
