"""One upload queue per shard, in the order of capture.

The next upload does not wait for the answer to the one before. An upload for which a shard has no memory is held until
the syncer admits it. If it ends after it was admitted again, it is sent again, because the shard may have lost it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from atoll.agent.machine.events import AgentAction, StartUpload, StopUpload, ToLearner, UploadEnded, UploadSent
from atoll.protocol.agent_messages import UploadDone
from atoll.protocol.messages import Admitted, AnchorRequest, Announce
from atoll.tensors.bits import PLAIN

RETRY_NS = 100_000_000
Act = Callable[[AgentAction], None]
Key = tuple[int, int]
"""(fragment, seq)"""


@dataclass(slots=True)
class _Upload:
    """One shard's part of a contribution or, with seq 0, of version 0 or an anchor."""

    fragment: int
    seq: int
    size_bytes: int
    bits: int
    again: bool = False
    admission: int = 0
    anchor: bool = False
    exact: bool = False
    let_in: int = 0
    """Newest admission. If it is above `admission`, the upload is sent again."""
    wanted: bool = True

    @property
    def key(self) -> Key:
        return self.fragment, self.seq


@dataclass(slots=True)
class _Leaving:
    """Progress of one contribution over all shards."""

    here: set[int]
    """Shards whose part has not been sent completely."""
    moved_bytes: int = 0
    begun_ns: int | None = None
    """Time at which the first byte left; None: none has."""
    dropped: bool = False
    """It is no longer needed: running uploads end, and no others begin."""


@dataclass(slots=True)
class _Queue:
    """Uploads to one shard."""

    shard: int
    act: Act
    waiting: list[_Upload] = field(default_factory=list)
    sending: _Upload | None = None
    awaited: dict[Key, _Upload] = field(default_factory=dict)
    """Uploads that were sent completely and wait for the shard's answer."""
    held: dict[Key, _Upload] = field(default_factory=dict)
    """Uploads for which the shard has no memory yet."""
    after_ns: int = 0
    """Earliest time at which the next upload may begin."""

    def running(self) -> list[_Upload]:
        return [*([self.sending] if self.sending is not None else []), *self.awaited.values()]

    def has(self, key: Key) -> bool:
        """Whether the shard still lacks bytes of this upload, as far as it has answered."""
        return key in self.held or any(upload.key == key for upload in (*self.waiting, *self.running()))

    def stop(self, upload: _Upload) -> None:
        upload.wanted = False
        self.act(StopUpload(upload.fragment, upload.seq, self.shard))

    def forget(self) -> None:
        """Drop everything of this session."""
        self.waiting.clear()
        self.held.clear()
        for upload in self.running():
            self.stop(upload)

    def drop(self, key: Key) -> None:
        self.held.pop(key, None)
        self.waiting = [upload for upload in self.waiting if upload.key != key]
        for upload in self.running():
            if upload.key == key:
                self.stop(upload)

    def go_again(self, upload: _Upload) -> None:
        upload.again = True
        self.waiting.insert(0, upload)

    def admitted(self, message: Admitted, announce: Announce | None) -> bool:
        """Handle an admission. Returns whether the upload was requeued; a running one is requeued when it ends."""
        key = message.fragment, message.seq
        upload = self.held.pop(key, None)
        if upload is None:
            known = [other for other in (*self.waiting, *self.running()) if other.key == key]
            for other in known:
                other.let_in = message.admission
            if known or announce is None:
                return False
            upload = _Upload(message.fragment, message.seq, announce.size_bytes, announce.bits)
        upload.let_in = message.admission
        self.go_again(upload)
        return True

    def renew(self, announce: Announce) -> bool:
        """Queue a contribution again. Returns False for a running one, which breaks off by itself."""
        key = announce.fragment, announce.seq
        upload = self.held.pop(key, None)
        if upload is None and any(other.key == key for other in (*self.waiting, *self.running())):
            return False
        self.waiting.append(upload or _Upload(*key, announce.size_bytes, announce.bits))
        self.waiting[-1].again = True
        return True

    def sent(self, key: Key) -> None:
        upload = self.sending
        assert upload is not None
        assert upload.key == key
        self.sending = None
        self.awaited[key] = upload

    def ended(self, event: UploadEnded, now_ns: int) -> bool:
        """Handle the end of an upload. Returns whether its last byte had not been reported yet."""
        key = event.fragment, event.seq
        upload = self.awaited.pop(key, None)
        unsaid = upload is None
        if upload is None:
            upload = self.sending
            self.sending = None
            assert upload is not None
            assert upload.key == key
        if not upload.wanted:
            return unsaid
        if event.result == "broken":
            self.go_again(upload)
            self.after_ns = now_ns + RETRY_NS
        elif upload.let_in > upload.admission and event.result != "unwanted":
            self.go_again(upload)
        elif event.result == "held":
            self.held[key] = upload
        return unsaid

    def pump(self, now_ns: int) -> int | None:
        """Begin the next upload, or return when to check again."""
        # An unanswered upload of the previous session may have the same name.
        if self.sending is not None or not self.waiting or self.waiting[0].key in self.awaited:
            return None
        if now_ns < self.after_ns:
            return self.after_ns
        upload = self.sending = self.waiting.pop(0)
        upload.admission = max(upload.admission, upload.let_in)
        fragment, seq = upload.key
        how = upload.again, upload.admission, self.shard, upload.bits, upload.anchor, upload.exact
        self.act(StartUpload(fragment, seq, upload.size_bytes, *how))
        return None


class UploadQueues:
    """All upload queues of one agent. act: receives actions."""

    def __init__(self, act: Act) -> None:
        self._act = act
        self._queues = [_Queue(0, act)]
        self._leaving: dict[Key, _Leaving] = {}
        self._confirmed: dict[int, int] = {}
        """Newest seq of each fragment that a shard has confirmed."""
        self.upload_ns = 0
        """Duration of the newest upload."""

    def spread(self, shards: int) -> None:
        """Set the number of shards, before the first upload begins."""
        first = self._queues[0]
        for shard in range(len(self._queues), shards):
            self._queues.append(_Queue(shard, self._act, [replace(upload) for upload in first.waiting]))

    @property
    def waiting(self) -> int:
        """Number of uploads that have not begun, in the longest queue."""
        return max(len(queue.waiting) for queue in self._queues)

    @property
    def left(self) -> int:
        """Number of uploads that are waiting or being sent, in the longest queue."""
        return max(len(queue.waiting) + (queue.sending is not None) for queue in self._queues)

    def is_confirmed(self, fragment: int, seq: int) -> bool:
        """Return whether the shards have all bytes of a contribution."""
        return self._confirmed.get(fragment) == seq and not any(queue.has((fragment, seq)) for queue in self._queues)

    def add(
        self, fragment: int, seq: int, size_bytes: int, bits: int = PLAIN, *, again: bool = False, admission: int = 0
    ) -> None:
        """Queue an upload. It replaces a waiting one of the same fragment, whose buffer has been overwritten."""
        for queue in self._queues:
            queue.waiting = [upload for upload in queue.waiting if upload.fragment != fragment or upload.anchor]
            queue.waiting.append(_Upload(fragment, seq, size_bytes, bits, again, admission))

    def add_anchor(self, request: AnchorRequest, size_bytes: int) -> None:
        """Queue an anchor ahead of all contributions, because the syncer must restore it before it can merge."""
        for queue in self._queues:
            queue.waiting.append(
                _Upload(
                    request.fragment, 0, size_bytes, PLAIN, admission=request.turn, anchor=True, exact=request.exact
                )
            )
            queue.waiting.sort(key=lambda upload: not upload.anchor)

    def forget(self) -> None:
        """Drop everything of this session."""
        self._leaving.clear()
        self._confirmed.clear()
        for queue in self._queues:
            queue.forget()

    def drop(self, fragment: int, seq: int) -> None:
        """Drop a contribution that is no longer needed. If its upload has begun, still record the rate."""
        key = fragment, seq
        for queue in self._queues:
            queue.drop(key)
        here = {queue.shard for queue in self._queues if queue.sending is not None and queue.sending.key == key}
        leaving = self._leaving.pop(key, _Leaving(here))
        if here:
            leaving.here = here
            leaving.dropped = True
            self._leaving[key] = leaving

    def drop_values(self, fragment: int | None = None) -> None:
        """Drop the uploads of version 0 and of anchors, or those of one fragment."""
        for key in {upload.key for queue in self._queues for upload in (*queue.waiting, *queue.running())}:
            if not key[1] and fragment in (None, key[0]):
                self.drop(*key)

    def admitted(self, message: Admitted, announce: Announce | None) -> None:
        """Resend a contribution that waited for memory, or that a shard lost. announce: None if it has an outcome."""
        again = [queue.admitted(message, announce) for queue in self._queues]
        if any(again):
            self._act(ToLearner(UploadDone(message.fragment, message.seq, 0, 0, False)))

    def renew(self, announce: Announce) -> None:
        """Send a contribution again to a restarted syncer, which has kept only committed versions."""
        again = [queue.renew(announce) for queue in self._queues]
        if any(again):
            self._act(ToLearner(UploadDone(announce.fragment, announce.seq, 0, 0, False)))

    def sent(self, event: UploadSent, now_ns: int) -> None:
        """Record that the last byte of an upload has left."""
        self._queues[event.shard].sent((event.fragment, event.seq))
        self._send_learner(event, now_ns, left=True)

    def ended(self, event: UploadEnded, now_ns: int) -> None:
        """Handle the answer of a shard, or a broken connection."""
        unsaid = self._queues[event.shard].ended(event, now_ns)
        leaving = self._leaving.get((event.fragment, event.seq))
        dropped = leaving is not None and leaving.dropped
        if unsaid and (event.moved_bytes or dropped or event.result in ("ok", "held")):
            self._send_learner(event, now_ns, left=dropped or event.result != "broken")
        if event.result == "ok" and event.seq:
            self._confirmed[event.fragment] = event.seq
        elif self._confirmed.get(event.fragment) == event.seq:
            del self._confirmed[event.fragment]

    def _send_learner(self, event: UploadSent | UploadEnded, now_ns: int, *, left: bool) -> None:
        """Report a contribution once it has left for all shards. They share one link, so its rate is that of all parts
        together."""
        key = event.fragment, event.seq
        leaving = self._leaving.setdefault(key, _Leaving({queue.shard for queue in self._queues}))
        leaving.moved_bytes += event.moved_bytes
        begun_ns = now_ns - event.duration_ns
        leaving.begun_ns = begun_ns if leaving.begun_ns is None else min(leaving.begun_ns, begun_ns)
        if left:
            leaving.here.discard(event.shard)
            if leaving.here:
                return
            del self._leaving[key]
            self.upload_ns = now_ns - leaving.begun_ns if leaving.moved_bytes else self.upload_ns
        self._act(ToLearner(UploadDone(*key, leaving.moved_bytes, now_ns - leaving.begun_ns, left)))
        leaving.moved_bytes = 0
        leaving.begun_ns = None

    def pump(self, now_ns: int) -> Iterator[int]:
        """Begin the uploads that can begin. Yields times at which to check again."""
        for queue in self._queues:
            wake_ns = queue.pump(now_ns)
            if wake_ns is not None:
                yield wake_ns
