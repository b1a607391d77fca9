"""Lets the replicas of one machine apply updates from one set of host buffers.

The lowest of them, the *primary*, captures and keeps the anchors. The *secondaries* only read its shared file. For each
update, the primary fills an inbox there with all three inputs: the update, the old anchor, and the sent values.

    secondary    ends the inbox's last update ── FillInbox ─┐                  ┌─► reads the inbox
    primary                             waits for all of them ─► fills it ── InboxFilled

All ranks carry out the same orders in the same sequence, and an inbox is ordered again only after its update has ended.
So once all have asked, none reads it anymore, and nobody writes it until they ask again.

The anchors themselves are in the file too, but secondaries read them only for a `Revert`. The primary, or its device,
replaces an anchor only during an update, which all secondaries have asked for, and so only after their reverts.
"""

import contextlib
import mmap
import os
import weakref
from collections.abc import Iterator, Mapping
from enum import IntEnum

import numpy as np

from atoll.learner.exchange.model_fragments import FastCopies
from atoll.learner.ranks.block_copies import naming_lost_link
from atoll.learner.ranks.group import rank_ended, send_to_all
from atoll.learner.ranks.messages import Failed, FillInbox, InboxFilled, RankSocket, SharedFile, frame_of
from atoll.protocol.config import RunConfig
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.shared_memory import create_file
from atoll.tensors.layout import Layout


class InboxPart(IntEnum):
    """The payloads in a shared inbox."""

    UPDATE = 0
    ANCHOR = 1
    SENT = 2


class SharedBuffers:
    """One replica's view of the shared file. Each buffer has room for fp32, but takes memory only as far as it is used.

    Args:
        descriptor: The file.
        layout: The values that each replica holds.
        settings: The run's settings.
    """

    def __init__(self, descriptor: int, layout: Layout, settings: RunConfig) -> None:
        self._usual_bytes = layout.payload_sizes(settings.payload)
        self._inboxes = settings.inboxes
        largest_bytes = max(layout.payload_sizes("fp32"))
        self._buffer_bytes = (largest_bytes // mmap.PAGESIZE + 1) * mmap.PAGESIZE
        self._first_anchor = settings.inboxes * len(InboxPart)
        file_bytes = (self._first_anchor + len(layout.fragments)) * self._buffer_bytes
        os.ftruncate(descriptor, file_bytes)
        self._memory = np.frombuffer(mmap.mmap(descriptor, file_bytes), dtype=np.uint8)

    def inbox(self, inbox: int, part: InboxPart, size_bytes: int) -> np.ndarray:
        """Return the start of one part of an inbox, uint8 [size_bytes]."""
        assert 0 <= inbox < self._inboxes
        return self._buffer(inbox * len(InboxPart) + part, size_bytes)

    def anchor(self, fragment: int, size_bytes: int) -> np.ndarray:
        """Return the start of a fragment's anchor, uint8 [size_bytes]."""
        return self._buffer(self._first_anchor + fragment, size_bytes)

    def _buffer(self, number: int, size_bytes: int) -> np.ndarray:
        assert 0 <= size_bytes <= self._buffer_bytes
        start = number * self._buffer_bytes
        return self._memory[start : start + size_bytes]

    def pin(self, fast: FastCopies, *, with_anchors: bool) -> None:
        """Let the device access the buffers, up to the size of the run's format. Final updates take the plain path."""
        inbox_bytes = max(self._usual_bytes)
        buffers = [self.inbox(inbox, part, inbox_bytes) for inbox in range(self._inboxes) for part in InboxPart]
        if with_anchors:
            buffers += [self.anchor(fragment, size_bytes) for fragment, size_bytes in enumerate(self._usual_bytes)]
        for buffer in buffers:
            if len(buffer):
                fast.pin(buffer.data)


class ReplicaLinks:
    """One rank's links to the replicas on its machine, by their ranks, and the file that they share."""

    def __init__(self, links: Mapping[int, RankSocket], descriptor: int) -> None:
        self.descriptor = descriptor
        self._links = links
        # This runs only once, even if two threads call it. A second close could hit another thread's new file.
        self._close_file = weakref.finalize(self, os.close, descriptor)

    @property
    def is_closed(self) -> bool:
        """Whether this rank has left its learner."""
        return not self._close_file.alive

    def close(self) -> None:
        """End all waits on both sides. The memory lasts while it is mapped. May be called repeatedly."""
        self._close_links()
        self._close_file()

    def _close_links(self) -> None:
        for link in self._links.values():
            link.close()


class LinksToSecondaries(ReplicaLinks):
    """The primary's side. Creating it sends the secondaries a new file."""

    def __init__(self, links: Mapping[int, RankSocket]) -> None:
        super().__init__(links, create_file())
        self._send(SharedFile(), (self.descriptor,))

    def wait_for_requests(self, request: FillInbox) -> None:
        """Return once no secondary reads this inbox anymore. Raises RankError if one is gone."""
        for rank, link in self._links.items():
            with _naming_lost_rank(rank):
                requests = link.receive()
            assert requests == [request], "all ranks carry out the same orders in the same sequence (R24)"

    def report_filled(self, anchor_bytes: int) -> None:
        """Let the secondaries read the inbox."""
        self._send(InboxFilled(anchor_bytes))

    def _send(self, message: SharedFile | InboxFilled | Failed, descriptors: tuple[int, ...] = ()) -> None:
        send_to_all(self._links.values(), frame_of([message]), descriptors)

    @contextlib.contextmanager
    def sharing_errors(self) -> Iterator[None]:
        """Make the secondaries raise an exception of this block too. They may reach rank 0 before this rank does."""
        try:
            with naming_lost_link():
                yield
        except Exception as error:
            self._send(Failed.of(error))
            self._close_links()
            raise


class LinkToPrimary(ReplicaLinks):
    """A secondary's side. Creating it waits for the primary's file. Raises RankError if that rank is gone."""

    def __init__(self, primary: int, link: RankSocket) -> None:
        with _naming_lost_rank(primary):
            _, descriptor = link.receive_with_descriptor()
        assert descriptor is not None, "the ranks of one machine are linked by Unix sockets"
        super().__init__({primary: link}, descriptor)

    def request(self, request: FillInbox) -> InboxFilled:
        """Return once this inbox is filled. The caller must have finished reading its previous content."""
        [(primary, link)] = self._links.items()
        send_to_all([link], frame_of([request]))  # A primary that is gone may have sent its error first.
        with _naming_lost_rank(primary):
            [filled] = link.receive()
        if isinstance(filled, Failed):
            raise filled.error(f"rank {primary}")
        assert isinstance(filled, InboxFilled)
        return filled


@contextlib.contextmanager
def _naming_lost_rank(rank: int) -> Iterator[None]:
    try:
        yield
    except LinkLostError as error:
        raise rank_ended(rank) from error
