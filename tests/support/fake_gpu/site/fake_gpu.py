"""The counters of the stand-in GPU, for the scripts that run on it."""

import ctypes


def waits() -> int:
    """Return how often the calling thread has waited for the GPU."""
    return _read_counter("fake_gpu_waits")


def pinned_bytes() -> int:
    """Return all pinned memory of this process."""
    return _read_counter("fake_gpu_pinned_bytes")


def _read_counter(name: str) -> int:
    function = getattr(ctypes.CDLL(None), name)
    function.restype = ctypes.c_long
    return function()
