"""CUDA streams, events and pinned memory.

The rest of this folder uses only `DeviceStream`, so tests can replace CUDA with streams that are late on purpose.
"""

import contextlib
import functools
import logging
import mmap
import weakref
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from atoll.learner.exchange.action_executor import Completion
from atoll.learner.pytorch.gpu.driver import create_private_stream, relaxed_capture_mode

_log = logging.getLogger("atoll")
CUDA = "cuda"
STALL_CYCLES = 2_000_000
PORTABLE = 1
"""cudaHostRegisterPortable: usable by all devices of the process."""


class DeviceStream(Protocol):
    """Does work in the order in which it was queued, possibly long after `do` has returned."""

    def do(self, work: Callable[[], object]) -> None:
        """Queue work."""

    def allocate(self, size_bytes: int) -> Tensor:
        """Return uint8 [size_bytes] on the device. Once it is freed, this stream's later work may reuse the memory."""

    def record(self) -> Completion:
        """Return an event that completes after all work that has been queued so far."""

    def wait(self, event: Completion) -> None:
        """Let work that is queued from now on start after an event of another stream. Does not block the caller."""

    def stall(self) -> None:
        """Queue about a millisecond of idling, for the self-check."""


@dataclass
class Accelerator:
    """One device, with the streams that a learner uses."""

    device: torch.device
    training: DeviceStream
    """The stream of the script's own work."""
    outbound: DeviceStream
    """A stream for captures, which wait for the training stream."""
    inbound: DeviceStream
    """A stream for updates. Any thread may use it."""
    register: Callable[[memoryview], object]
    """Makes host memory accessible to the device while the result exists."""
    free_bytes: Callable[[], int]
    _registered: list[object] = field(default_factory=list)

    def pin(self, memory: memoryview) -> None:
        """Make host memory accessible to the device while this object exists."""
        self._registered.append(self.register(memory))

    def host_memory(self, size_bytes: int) -> np.ndarray:
        """Allocate uint8 [size_bytes] on the CPU, which the device can access until the array is freed."""
        memory = memoryview(mmap.mmap(-1, max(1, size_bytes)))
        array = np.frombuffer(memory, dtype=np.uint8)
        registration = self.register(memory)
        # The finalizer does nothing, but its argument keeps the registration alive for as long as the array.
        finalizer = weakref.finalize(array, lambda _: None, registration)
        finalizer.atexit = False
        return array[:size_bytes]


# ---------------------------------------------------------------- CUDA


class CudaEvent:
    """A point in a CUDA stream. Any thread may use it, even while the script captures a graph."""

    def __init__(self, stream: Any) -> None:
        self.event: Any = torch.cuda.Event(blocking=True)  # Otherwise a thread that waits for it spins on a core.
        self.event.record(stream)

    def query(self) -> bool:
        with relaxed_capture_mode():
            return bool(self.event.query())

    def synchronize(self) -> None:
        with relaxed_capture_mode():
            self.event.synchronize()


class CudaStream:
    """A CUDA stream. Without `stream`, it stands for the one that is current when a method is called."""

    def __init__(self, device: torch.device, stream: Any = None) -> None:
        self._device = device
        self._own = stream

    @property
    def _stream(self) -> Any:
        return self._own or torch.cuda.current_stream(self._device)

    @contextlib.contextmanager
    def _current(self) -> Iterator[None]:
        # A new thread begins on GPU 0. Without `device`, leaving the stream would create a context there.
        with relaxed_capture_mode(), torch.cuda.device(self._device), torch.cuda.stream(self._stream):
            yield

    def do(self, work: Callable[[], object]) -> None:
        """Queue work."""
        with torch.no_grad(), self._current():
            work()

    def allocate(self, size_bytes: int) -> Tensor:
        with self._current():
            return torch.empty(size_bytes, dtype=torch.uint8, device=self._device)

    def record(self) -> Completion:
        """Record an event."""
        with self._current():
            return CudaEvent(self._stream)

    def wait(self, event: Completion) -> None:
        """Make the stream wait for an event."""
        assert isinstance(event, CudaEvent)
        self._stream.wait_event(event.event)

    def stall(self) -> None:
        self.do(lambda: torch.cuda._sleep(STALL_CYCLES))


class PinnedMemory:
    """Registers host memory with CUDA and keeps it alive. If that fails, copies still work, but they block."""

    total_bytes = 0
    """Size of all registered memory of this process."""

    def __init__(self, device: torch.device, memory: memoryview) -> None:
        array = np.frombuffer(memory, dtype=np.uint8)
        # Without `device`, every rank would create a context on GPU 0.
        with relaxed_capture_mode(), torch.cuda.device(device):
            status = int(torch.cuda.cudart().cudaHostRegister(array.ctypes.data, array.nbytes, PORTABLE))
        if status == 0:
            PinnedMemory.total_bytes += array.nbytes
            weakref.finalize(self, _unregister, device, array).atexit = False
            return
        # CUDA would raise the error at the script's next kernel launch, so a launch here consumes it.
        with contextlib.suppress(RuntimeError):
            torch.ones(1, dtype=torch.float32, device=device)
        _warn_unpinned(status)


def _unregister(device: torch.device, array: np.ndarray) -> None:
    """Unregister the memory once no copy uses it anymore."""
    PinnedMemory.total_bytes -= array.nbytes
    with contextlib.suppress(RuntimeError), torch.cuda.device(device):  # The device may have failed.
        torch.cuda.synchronize(device)
        torch.cuda.cudart().cudaHostUnregister(array.ctypes.data)


@functools.cache
def _warn_unpinned(status: int) -> None:
    _log.warning(
        "host memory cannot be registered with CUDA (error %d); training waits for copies between GPU and host", status
    )


def accelerator_of(devices: Collection[torch.device]) -> Accelerator | None:
    """Return the GPU with streams for copies; None if the model is not on exactly one GPU."""
    if len(devices) != 1:
        return None
    [device] = devices
    if device.type != CUDA:
        return None
    outbound, inbound = _copy_streams(device)
    return Accelerator(
        device,
        training=CudaStream(device),
        outbound=outbound,
        inbound=inbound,
        register=functools.partial(PinnedMemory, device),
        free_bytes=functools.partial(_spare_bytes, device),
    )


@functools.cache
def _copy_streams(device: torch.device) -> tuple[CudaStream, CudaStream]:
    """Return the device's outbound and inbound stream. All learners of the process use the same two."""
    return CudaStream(device, create_private_stream(device)), CudaStream(device, create_private_stream(device))


def _spare_bytes(device: torch.device) -> int:
    """Return the device's memory that PyTorch has not reserved, even at this process's peak.

    PyTorch's cache is not spare. A cached block serves only the stream that allocated it, so a copy stream could get
    that memory only by emptying the cache, which synchronizes the device.
    """
    free_bytes, _ = torch.cuda.mem_get_info(device)
    released_bytes = torch.cuda.max_memory_reserved(device) - torch.cuda.memory_reserved(device)
    return max(0, int(free_bytes - released_bytes))


class AsyncHostCopy:
    """A copy of a tensor as it is at this point of the current CUDA stream. Other devices block until it is done."""

    def __init__(self, values: Tensor) -> None:
        values = values.detach()
        self._copied: CudaEvent | None = None
        on_gpu = values.device.type == CUDA
        # `to` would keep a subclass, such as that of FP8 weights, which numpy cannot read.
        self._host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=on_gpu)
        self._host.copy_(values, non_blocking=on_gpu)
        if on_gpu:
            self._copied = CudaEvent(torch.cuda.current_stream(values.device))

    @property
    def ready(self) -> bool:
        """Whether `get` returns without waiting."""
        return self._copied is None or self._copied.query()

    def get(self) -> Tensor:
        """Return the values on the CPU. Waits for this point of the stream, and for nothing later."""
        if self._copied is not None:
            self._copied.synchronize()
        return self._host
