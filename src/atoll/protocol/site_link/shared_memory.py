"""The memory that a learner and its agent share: upload buffers and inboxes.

    page 0            int64: own steps, waiting flag and awaited rank (training process), heartbeats (agent),
                      bulk bytes moved (one each for the agent and its transfer processes)
    upload buffers    one per fragment: the contribution that is unsettled, or the fragment of version 0
    inboxes           each as large as the largest fragment: updates that arrived and wait for a step boundary
    spare buffers     one per fragment, after one flag per fragment: the last capture of a learner that exits, if the
                      upload buffer is in use. They take no memory until then.
    copy buffers      one per fragment: its values for a syncer that has lost them, or for a file. They take
                      memory only while they are in use.

Without torch: both sides see flat memoryviews. An anonymous file (memfd, else an unlinked temporary one) is inherited
by its descriptor, so that nothing has a name that outlives a crash.
"""

import contextlib
import ctypes
import mmap
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass

from atoll.common.host.memory_limits import free_disk, gib
from atoll.errors import JoinError
from atoll.protocol.config import RunConfig
from atoll.tensors.layout import Layout

PAGE_BYTES = 4096
TRANSFER_PROCESSES_MAX = 32
MFD_CLOEXEC = 1
# Indices of the int64 values in page 0.
_STEPS, _WAITING, _AWAITED_RANK, _BEATS, _PROGRESS = range(5)


def _aligned(size_bytes: int) -> int:
    """Round up to whole pages."""
    return (size_bytes + PAGE_BYTES - 1) // PAGE_BYTES * PAGE_BYTES


@dataclass(frozen=True, slots=True)
class MemoryLayout:
    """Positions of all buffers in bytes. Both processes compute it from the layout."""

    upload_bytes: tuple[int, ...]
    upload_offsets: tuple[int, ...]
    inbox_bytes: int
    inbox_offsets: tuple[int, ...]
    total_bytes: int
    """Size without the spare and copy buffers."""

    @property
    def spare_shift_bytes(self) -> int:
        """Distance from an upload buffer to its spare buffer."""
        flag_bytes = len(self.upload_bytes)
        return self.total_bytes + _aligned(flag_bytes)

    def spare_flag_offset(self, fragment: int) -> int:
        """Return the position of the byte that diverts a fragment's captures to its spare buffer."""
        return self.total_bytes + fragment

    def copy_offset(self, fragment: int) -> int:
        """Return the position of a copy buffer. Each is as large as an inbox, and they follow the spare buffers."""
        return self.spare_shift_bytes + self.total_bytes + fragment * _aligned(self.inbox_bytes)


def make_plan(upload_bytes: Sequence[int], update_bytes: Sequence[int], inboxes: int) -> MemoryLayout:
    """Return the memory layout for fragments of the given sizes and this many inboxes."""
    uploads = tuple(upload_bytes)
    offset = PAGE_BYTES
    upload_offsets = []
    for size in uploads:
        upload_offsets.append(offset)
        offset += _aligned(size)
    inbox = max(update_bytes)
    inbox_offsets = []
    for _ in range(inboxes):
        inbox_offsets.append(offset)
        offset += _aligned(inbox)
    return MemoryLayout(uploads, tuple(upload_offsets), inbox, tuple(inbox_offsets), offset)


def plan_of(layout: Layout, config: RunConfig) -> MemoryLayout:
    """Return a learner's memory layout. Inboxes are sized for fp32, the format of a run's final updates."""
    return make_plan(layout.payload_sizes(config.payload), layout.payload_sizes("fp32"), config.inboxes)


def create_file() -> int:
    """Return the descriptor of a new anonymous file of one page."""
    if sys.platform == "linux":
        fd = _memfd_create()
    else:
        fd, path = tempfile.mkstemp(prefix="atoll-")
        os.unlink(path)
    os.ftruncate(fd, PAGE_BYTES)
    return fd


def _memfd_create() -> int:
    """Call the C library. Portable builds of Python lack `os.memfd_create`, and a file on a disk would be slow."""
    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"atoll", MFD_CLOEXEC)
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd


def _no_memory(plan: MemoryLayout, why: str) -> str:
    uploads = sum(plan.upload_bytes)
    buffers = len(plan.inbox_offsets)
    return (
        f"this learner needs {gib(plan.total_bytes)} of shared memory ({gib(uploads)} for uploads, "
        f"{buffers} inboxes of {gib(plan.inbox_bytes)} for updates), and {why}; give it more, or train "
        "a smaller part of the model"
    )


class SharedMemory:
    """One process's view of the shared file. A transfer process passes its number, which selects its byte counter."""

    def __init__(self, fd: int, transfer_process: int = 0) -> None:
        self.fd = fd
        self._own_progress = _PROGRESS + transfer_process
        self._page = mmap.mmap(fd, PAGE_BYTES)
        self._numbers = memoryview(self._page).cast("q")
        self._mapping: mmap.mmap | None = None
        self._data: memoryview | None = None
        self.plan: MemoryLayout | None = None

    def grow(self, plan: MemoryLayout) -> None:
        """Map all buffers. Both sides may call it, in any order. Idempotent."""
        if self.plan == plan:
            return
        assert self.plan is None, "the layout of a session never changes"
        size_bytes = plan.copy_offset(len(plan.upload_bytes))
        if os.fstat(self.fd).st_size < size_bytes:
            os.ftruncate(self.fd, size_bytes)
        self._mapping = mmap.mmap(self.fd, size_bytes)
        self._data = memoryview(self._mapping)
        self.plan = plan

    def reserve(self, plan: MemoryLayout) -> None:
        """Map all buffers and allocate their pages, so that a lack of memory raises JoinError, not SIGBUS later."""
        disk = None if sys.platform == "linux" else free_disk(self.fd)  # `join` has checked the memory itself.
        if disk is not None and disk.free_bytes < plan.total_bytes:
            raise JoinError(_no_memory(plan, f"{disk.where} has {gib(disk.free_bytes)} left"))
        try:
            if hasattr(os, "posix_fallocate"):  # macOS lacks this call
                os.posix_fallocate(self.fd, 0, plan.total_bytes)
        except OSError as error:
            raise JoinError(_no_memory(plan, error.strerror or str(error))) from error
        self.grow(plan)

    def release(self) -> None:
        """Release the memory and the descriptor. Views that are still in use remain valid until they are dropped."""
        if self.fd < 0:
            return
        os.close(self.fd)
        self.fd = -1
        self._numbers.release()
        self._page.close()
        self._data = None
        self._mapping = None

    @property
    def everything(self) -> memoryview:
        """The whole memory, without the spare and copy buffers."""
        assert self._data is not None
        assert self.plan is not None
        return self._data[: self.plan.total_bytes]

    def upload(self, fragment: int) -> memoryview:
        """Return the buffer into which a fragment is captured."""
        assert self._data is not None
        assert self.plan is not None
        is_diverted = bool(self._data[self.plan.spare_flag_offset(fragment)])
        return self.outgoing(fragment, spare=is_diverted)

    def divert(self, fragment: int) -> None:
        """Make all ranks capture this fragment into its spare buffer from now on."""
        assert self._data is not None
        assert self.plan is not None
        self._data[self.plan.spare_flag_offset(fragment)] = 1

    def outgoing(self, fragment: int, *, spare: bool = False) -> memoryview:
        """Return the upload buffer of a fragment, or its spare buffer."""
        assert self._data is not None
        assert self.plan is not None
        start = self.plan.upload_offsets[fragment]
        if spare:
            start += self.plan.spare_shift_bytes
        return self._data[start : start + self.plan.upload_bytes[fragment]]

    def inbox(self, inbox: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of an inbox."""
        assert self._data is not None
        assert self.plan is not None
        assert 0 <= size_bytes <= self.plan.inbox_bytes
        start = self.plan.inbox_offsets[inbox]
        return self._data[start : start + size_bytes]

    def copy(self, fragment: int, size_bytes: int) -> memoryview:
        """Return the first `size_bytes` of a fragment's copy buffer."""
        assert self._data is not None
        assert self.plan is not None
        start = self.plan.copy_offset(fragment)
        return self._data[start : start + size_bytes]

    def free_copy(self, fragment: int) -> None:
        """Return the memory of a copy buffer to the system, if it supports that."""
        assert self._mapping is not None
        assert self.plan is not None
        with contextlib.suppress(OSError, AttributeError):
            self._mapping.madvise(mmap.MADV_REMOVE, self.plan.copy_offset(fragment), _aligned(self.plan.inbox_bytes))

    @property
    def steps(self) -> int:
        """Steps of this session."""
        return self._numbers[_STEPS]

    @steps.setter
    def steps(self, value: int) -> None:
        self._numbers[_STEPS] = value

    @property
    def waiting(self) -> bool:
        """Whether the training thread is waiting for the run, so that the syncer does not mistake it for stalled."""
        return bool(self._numbers[_WAITING])

    @waiting.setter
    def waiting(self, value: bool) -> None:
        self._numbers[_WAITING] = int(value)

    @property
    def awaited_rank(self) -> int | None:
        """The rank for which rank 0 has been waiting for a long time, if any."""
        return self._numbers[_AWAITED_RANK] or None

    @awaited_rank.setter
    def awaited_rank(self, rank: int | None) -> None:
        self._numbers[_AWAITED_RANK] = rank or 0  # Rank 0 never waits for itself.

    @property
    def progress_bytes(self) -> int:
        """Bulk bytes that the agent has moved."""
        return sum(self._numbers[_PROGRESS : _PROGRESS + 1 + TRANSFER_PROCESSES_MAX])

    def count_moved(self, size_bytes: int) -> None:
        """Add to `progress_bytes`."""
        self._numbers[self._own_progress] += size_bytes

    @property
    def heartbeats(self) -> int:
        """Number of the agent's heartbeats. It stops growing if the agent hangs."""
        return self._numbers[_BEATS]

    def heartbeat(self) -> None:
        """Count one heartbeat of the agent."""
        self._numbers[_BEATS] += 1
