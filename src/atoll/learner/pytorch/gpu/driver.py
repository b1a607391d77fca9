"""Calls the functions of NVIDIA's and AMD's drivers for which PyTorch has no binding."""

import contextlib
import ctypes
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch

RELAXED_CAPTURE = 2
"""CU_STREAM_CAPTURE_MODE_RELAXED, and hipStreamCaptureModeRelaxed."""
NON_BLOCKING = 1
"""CU_STREAM_NON_BLOCKING, and hipStreamNonBlocking: the stream does not synchronize with the default stream."""


@contextlib.contextmanager
def relaxed_capture_mode() -> Iterator[None]:
    """Let this thread allocate, or wait for the GPU. In CUDA's default mode, that breaks a capture on any thread."""
    exchange_mode = _load_function(cuda="cuThreadExchangeStreamCaptureMode", hip="hipThreadExchangeStreamCaptureMode")
    if exchange_mode is None:
        yield
        return
    mode = ctypes.c_int(RELAXED_CAPTURE)
    exchange_mode(ctypes.byref(mode))
    try:
        yield
    finally:
        exchange_mode(ctypes.byref(mode))


def create_private_stream(device: torch.device) -> Any:
    """Return a new stream that nothing else uses. It lasts as long as the process.

    `torch.cuda.Stream` hands out the same 32 streams in turn, also to NCCL and to the captures of graphs. On one of
    those, a copy could wait behind a collective, or be recorded into a graph.
    """
    create_stream = _load_function(cuda="cuStreamCreate", hip="hipStreamCreateWithFlags")
    if create_stream is None:
        return torch.cuda.Stream(device)
    handle = ctypes.c_void_p()
    with torch.cuda.device(device):
        torch.cuda.mem_get_info(device)  # The driver uses the thread's context, which this call of the runtime sets.
        status = create_stream(ctypes.byref(handle), NON_BLOCKING)
    if status != 0:
        raise RuntimeError(f"the driver has created no stream on {device} (error {status})")
    return torch.cuda.ExternalStream(handle.value, device)


@functools.cache
def _load_function(*, cuda: str, hip: str) -> Callable[..., int] | None:
    """Return a function of the driver, or None if that is neither NVIDIA's nor AMD's."""
    # The system may have another copy of HIP, so search PyTorch's own libraries for that.
    library, name = (torch._C.__file__, hip) if torch.version.hip else ("libcuda.so.1", cuda)
    try:
        return ctypes.CDLL(library)[name]
    except OSError, AttributeError:
        return None
