"""A torch device that is not the CPU, made of host memory. Needs only a CPU build of torch.

Tensors are plain ones with addresses and views. Mixing devices and .numpy() fail. Work on a second stream is done as
late as the order of a real one allows. The device counts waits, its memory and pinned memory, and can be full.

    install("sim")    a PrivateUse1 backend, for which Atoll makes plain copies
    install("gpu")    the same with stand-ins in torch.cuda, so that Atoll's CUDA lines run, even under a Trainer
    install("cuda")   the same under the unused CUDA dispatch key, which has several devices, but no autograd

`late_accelerator` offers the streams by themselves, for ranks that need gloo and so keep their tensors on the CPU.
"""

from __future__ import annotations

import ctypes
import os
import random
import threading
import types
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from unittest import mock

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._pytree import tree_leaves, tree_map_only

from atoll.learner.pytorch.gpu import streams
from atoll.learner.pytorch.gpu.streams import Accelerator

aten = torch.ops.aten
CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)


@dataclass
class State:
    """Counters of the device, and the faults to inject."""

    step: int = 0
    """Step number, which the script increments. An event completes in the step after its own."""
    used: int = 0
    peak: int = 0
    limit: int = 2**32
    """Size of the device's memory."""
    graph_pool: int = 0
    """Memory that a CUDA graph has reserved. It does not count as allocated."""
    pinned: dict[int, int] = field(default_factory=dict)
    """Sizes of the registered host memory, by address."""
    waits: int = 0
    float64: bool = True
    can_register: bool = True
    pending_error: bool = False
    contexts: set[int] = field(default_factory=set)
    """Devices that were current when host memory was registered."""


class Current(threading.local):
    """The stream and the device that a thread has selected."""

    lane: LateLane | None = None
    """None is the script's own stream, which works at once."""
    device = 0


state = State()
current = Current()
METADATA = {"as_strided", "view", "_reshape_alias", "unfold", "set_", "view_as_real", "view_as_complex"}
_libraries = []
_streams = weakref.WeakSet()


def _track_allocation(size):
    if size > 0 and state.used + size > state.limit:
        raise torch.OutOfMemoryError(f"the stand-in lacks {state.used + size - state.limit} of {size} bytes")
    state.used += size
    state.peak = max(state.peak, state.used)


def _share_memory(tensor, values):
    """Let a device tensor use the memory of a CPU tensor."""
    memory = values.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), tensor.device, memory.nbytes())
    storage.host = memory
    _track_allocation(memory.nbytes())
    weakref.finalize(storage, _track_allocation, -memory.nbytes())
    geometry = values.storage_offset(), values.shape, values.stride()
    aten.set_.source_Storage_storage_offset.redispatch(CPU, tensor, storage, *geometry)
    return tensor


def _to_device(device, values):
    if values.dtype == torch.float64 and not state.float64:
        raise TypeError("this device has no float64")
    capsule = torch.utils.dlpack.to_dlpack(torch.empty(1, dtype=values.dtype, device="cpu"))
    pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    address = pointer(("PyCapsule_GetPointer", ctypes.pythonapi))(capsule, b"dltensor")
    (ctypes.c_int32 * 2).from_address(address + 8)[:] = 2 if device.type == "cuda" else 12, device.index or 0
    return _share_memory(torch._C._from_dlpack(capsule), values)


def _host_view(tensor):
    if tensor.is_cpu:
        return tensor
    geometry = tensor.storage_offset(), tensor.shape, tensor.stride()
    return torch.empty(0, dtype=tensor.dtype, device="cpu").set_(tensor.untyped_storage().host, *geometry)


def _defer(op, args, kwargs):
    """Queue an operation on the current stream. Until it has run, its result holds garbage."""
    if op._schema.is_mutable:
        current.lane.do(lambda: op(*args, **kwargs))
        return kwargs.get("out", args[0])
    result = op(*args, **kwargs).fill_(77)
    current.lane.do(lambda: result.copy_(op(*args, **kwargs)))
    return result


def _kernel(name, overload):
    def run(*args, **kwargs):
        op = getattr(getattr(aten, name), overload or "default")
        if name in METADATA:
            return op.redispatch(CPU, *args, **kwargs)
        if state.pending_error and not name.startswith("empty"):
            state.pending_error = False
            raise RuntimeError("CUDA error: invalid argument")
        tensors = [tensor for tensor in tree_leaves((args, kwargs)) if isinstance(tensor, torch.Tensor)]
        devices = {tensor.device for tensor in tensors if tensor.dim() or not tensor.is_cpu}
        if len(devices) > 1 and name != "copy_":
            raise RuntimeError(f"{op} got tensors on several devices: {sorted(map(str, devices))}")
        if name == "_local_scalar_dense" or (name == "copy_" and len(devices) > 1 and not any(args[2:])):
            state.waits += 1
        device = kwargs.get("device") or next(d for d in devices if d.type != "cpu")
        if "device" in kwargs:
            kwargs["device"] = torch.device("cpu")
        hosts = {id(tensor): _host_view(tensor) for tensor in tensors}
        args, kwargs = tree_map_only(torch.Tensor, lambda tensor: hosts[id(tensor)], (args, kwargs))
        result = op(*args, **kwargs) if current.lane is None else _defer(op, args, kwargs)
        for tensor in tensors:
            if tensor.shape != hosts[id(tensor)].shape:  # An output was resized.
                _share_memory(tensor, hosts[id(tensor)])
        given = {id(hosts[id(tensor)]): tensor for tensor in tensors}
        return tree_map_only(
            torch.Tensor,
            lambda tensor: given[id(tensor)] if id(tensor) in given else _to_device(device, tensor),
            result,
        )

    return run


_WORKING = threading.RLock()
"""A rank on another machine waits for events in a second thread, which must not overtake work in progress."""


class LateEvent:
    """An event on a late lane. Each query runs a random amount of the lane's work."""

    def __init__(self, lane: LateLane, position: int) -> None:
        self._lane = lane
        self._position = position

    def query(self) -> bool:
        with _WORKING:
            if self._lane.rng.random() < self._lane.speed:
                self._lane.run(self._lane.done + self._lane.rng.randint(0, 4))
            return self._lane.done >= self._position

    def synchronize(self) -> None:
        self._lane.run(self._position)


class LateLane:
    """A stream that defers its work until a caller waits for it or calls `run`."""

    def __init__(self, rng: random.Random, speed: float = 0.5) -> None:
        self.rng = rng
        self.speed = speed
        self.done = 0
        self._work: list[Callable[[], object]] = []

    def do(self, work: Callable[[], object]) -> None:
        self._work.append(work)

    def allocate(self, size_bytes: int) -> torch.Tensor:
        return torch.empty(size_bytes, dtype=torch.uint8)

    def record(self) -> LateEvent:
        return LateEvent(self, len(self._work))

    def wait(self, event: LateEvent) -> None:
        self._work.append(event.synchronize)

    def stall(self) -> None:
        """Do nothing, because this lane is always late."""

    def run(self, until: int | None = None) -> None:
        """Run the queued work up to position `until`, or all of it."""
        with _WORKING, torch.no_grad():
            while self.done < min(len(self._work), len(self._work) if until is None else until):
                work = self._work[self.done]
                self._work[self.done] = int
                self.done += 1
                work()


class PromptLane(LateLane):
    """A stream that runs its work immediately, like the CPU."""

    def do(self, work: Callable[[], object]) -> None:
        super().do(work)
        self.run()

    def wait(self, event: LateEvent) -> None:
        super().wait(event)
        self.run()


def late_accelerator(seed: int, *, prompt: bool = False) -> Accelerator:
    """Return an accelerator whose lanes defer their work. prompt: only the lanes for copies do."""
    rng = random.Random(seed)
    training = (PromptLane if prompt else LateLane)(rng)
    return Accelerator(torch.device("cpu"), training, LateLane(rng), LateLane(rng), lambda memory: None, lambda: 2**30)


class Stream(LateLane):
    """Stands in for torch.cuda.Stream."""

    def __init__(self, device):
        super().__init__(random.Random(0))
        _streams.add(self)

    def wait_event(self, event):
        """Do nothing, because the script's own stream has already run its work."""


class Event:
    def __init__(self, blocking=False):
        self.blocking = blocking

    def record(self, stream):
        self.step = state.step
        self.late = stream.record() if isinstance(stream, Stream) else None

    def query(self):
        if self.late and state.step > self.step:
            self.late.synchronize()
        return state.step > self.step

    def synchronize(self):
        is_training_thread = threading.current_thread() is threading.main_thread()
        assert self.blocking or is_training_thread, "this thread would spin"
        if not self.query() and is_training_thread:
            state.waits += 1
        self.step = -1
        self.query()


def _register(address, size, flags):
    state.contexts.add(current.device)
    state.pinned[address] = size if state.can_register else 0
    state.pending_error = not state.can_register
    return int(state.pending_error)


def _imitate_cuda():
    cuda = torch.cuda
    empty = torch.empty
    own = types.SimpleNamespace(wait_event=lambda event: event.late.synchronize())
    cuda._lazy_init = cuda._sleep = lambda *arguments: None
    cuda.synchronize = lambda device: [stream.run() for stream in _streams]
    cuda.device = lambda device: mock.patch.object(current, "device", device.index)
    cuda.mem_get_info = lambda device: (state.limit - cuda.memory_reserved(device), state.limit)
    cuda.memory_reserved = lambda device: state.used + state.graph_pool
    cuda.max_memory_allocated = lambda device=None: state.peak
    cuda.max_memory_reserved = lambda device: state.peak + state.graph_pool
    cuda.Event = Event
    cuda.Stream = Stream
    cuda.current_stream = lambda device: own
    cuda.stream = lambda stream: mock.patch.object(current, "lane", None if stream is own else stream)
    cuda.cudart = lambda: types.SimpleNamespace(cudaHostRegister=_register, cudaHostUnregister=state.pinned.pop)
    torch.empty = lambda *size, pin_memory=False, **options: empty(*size, **options)


def _present_as_gpu():
    """Make Atoll, Accelerate and the Trainer choose the device, and let each optimizer step be a step of its time."""
    streams.CUDA = "gpu"
    os.environ["ACCELERATE_TORCH_DEVICE"] = "gpu:0"
    torch.accelerator.empty_cache = lambda: None
    torch.gpu.get_device_name = lambda index: "stand-in"
    torch.gpu.get_amp_supported_dtype = lambda: [torch.float16, torch.bfloat16]
    register_optimizer_step_post_hook(lambda *_: setattr(state, "step", state.step + 1))


def install(kind):
    """Create the device for the rest of this process, and return it."""
    if kind == "cuda":
        c10 = ctypes.CDLL(f"{torch.__path__[0]}/lib/libc10.so")
        guards = (ctypes.c_void_p * 2).in_dll(c10, "_ZN3c104impl26device_guard_impl_registryE")
        guards[1] = guards[0]  # CUDA gets the CPU's device guard, which does nothing.
    else:
        torch.utils.backend_registration._setup_privateuseone_for_python_backend(kind)
    if kind != "sim":
        _imitate_cuda()
    if kind == "gpu":
        _present_as_gpu()
    torch.autograd.set_multithreading_enabled(False)
    library = torch.library.Library("aten", "IMPL", "CUDA" if kind == "cuda" else "PrivateUse1")
    _libraries.append(library)
    for full in {*torch._C._dispatch_get_registrations_for_dispatch_key("CPU"), "aten::copy_"}:
        if full.startswith("aten::"):
            name, _, overload = full[6:].partition(".")
            library.impl(full[6:], _kernel(name, overload))
    return torch.device(kind, 0)
