"""CUDA streams, events and pinned memory: the only file that knows CUDA.

The rest of this folder uses only `Stream` and `Event`, so tests can replace them with streams that are late on purpose.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import mmap
import weakref
from collections.abc import Callable, Collection
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

_log = logging.getLogger("atoll")
PORTABLE = 1
"""cudaHostRegisterPortable: usable by all devices of the process."""


class Event(Protocol):
    """A point in a stream."""

    def query(self) -> bool:
        """Whether all work before it is done."""

    def synchronize(self) -> None:
        """Wait until all work before it is done."""


class Stream(Protocol):
    """Does work in the order in which it was queued, possibly long after `do` has returned."""

    def do(self, work: Callable[[], object]) -> None:
        """Queue work."""

    def mark(self) -> Event:
        """Return the point behind all work that has been queued so far."""

    def wait(self, mark: Event) -> None:
        """Let work that is queued from now on start after a point of another stream. Does not block the caller."""


class Accelerator:
    """One device, with the streams that a learner uses.

    training: the stream of the script's own work. side: a stream for copies. pin: makes host memory accessible to the
    device while the result exists.
    """

    def __init__(
        self, device: torch.device, training: Stream, side: Stream, pin: Callable[[memoryview], object]
    ) -> None:
        self.device = device
        self.training = training
        self.side = side
        self._pin = pin
        self._pins: list[object] = []

    def reach(self, memory: memoryview) -> None:
        """Make host memory accessible to the device while this object exists."""
        self._pins.append(self._pin(memory))

    def host_memory(self, size_bytes: int) -> Tensor:
        """Allocate such memory: uint8 [size_bytes] on the CPU."""
        memory = memoryview(mmap.mmap(-1, max(1, size_bytes)))
        self.reach(memory)
        return torch.frombuffer(memory, dtype=torch.uint8)[:size_bytes]


# ---------------------------------------------------------------- CUDA


class CudaStream:
    """A CUDA stream. None: the one that is current when a method is called."""

    def __init__(self, device: torch.device, stream: Any = None) -> None:
        self._device = device
        self._own = stream

    @property
    def _stream(self) -> Any:
        return self._own or torch.cuda.current_stream(self._device)

    def do(self, work: Callable[[], object]) -> None:
        """Queue work."""
        with torch.no_grad(), torch.cuda.stream(self._stream):
            work()

    def mark(self) -> Event:
        """Record an event."""
        event: Any = torch.cuda.Event()
        event.record(self._stream)
        return event  # type: ignore[no-any-return]

    def wait(self, mark: Event) -> None:
        """Make the stream wait for an event."""
        self._stream.wait_event(mark)


class PinnedMemory:
    """Registers host memory with CUDA and keeps it alive."""

    def __init__(self, memory: memoryview) -> None:
        array = np.frombuffer(memory, dtype=np.uint8)
        address = int(array.ctypes.data)
        status = int(torch.cuda.cudart().cudaHostRegister(address, array.nbytes, PORTABLE))
        if status == 0:
            weakref.finalize(self, _unregister, address, array).atexit = False
        else:
            _say_slow(status)


def _unregister(address: int, array: np.ndarray) -> None:
    """Unregister the memory. `array` has kept it alive, because copies may still be running."""
    with contextlib.suppress(RuntimeError):  # of a device that has failed
        torch.cuda.synchronize()
        torch.cuda.cudart().cudaHostUnregister(address)


@functools.cache
def _say_slow(status: int) -> None:
    _log.warning(
        "host memory cannot be registered with CUDA (error %d); training waits for copies between GPU and host", status
    )


def accelerator_of(devices: Collection[torch.device]) -> Accelerator | None:
    """Return the GPU with a stream for copies; None if the model is not on exactly one GPU."""
    [device, *others] = devices or [torch.device("cpu")]
    if others or device.type != "cuda":
        return None
    return Accelerator(device, CudaStream(device), CudaStream(device, torch.cuda.Stream(device)), PinnedMemory)


class AsyncHostCopy:
    """A copy of a tensor as it is at this point of the current CUDA stream. On the CPU it is complete at once."""

    def __init__(self, values: Tensor) -> None:
        values = values.detach()
        self._copied: Any = None
        if values.device.type != "cuda":
            self._host = values.to("cpu", copy=True)
            return
        self._host = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
        self._host.copy_(values, non_blocking=True)
        self._copied = torch.cuda.Event()
        self._copied.record(torch.cuda.current_stream(values.device))

    @property
    def known(self) -> bool:
        """Whether `get` returns without waiting."""
        return self._copied is None or self._copied.query()

    def get(self) -> Tensor:
        """Return the values on the CPU. Waits for this point of the stream, and for nothing later."""
        if self._copied is not None:
            self._copied.synchronize()
        return self._host
