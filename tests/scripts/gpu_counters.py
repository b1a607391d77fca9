"""Counts a script's waits for the GPU and its pinned memory. The stand-in GPU does that itself."""

import os
import threading
import warnings

import torch

from atoll.learner.pytorch.gpu.streams import PinnedMemory

IS_STAND_IN = "FAKE_GPU_KERNELS" in os.environ
IMPLICIT_WAIT = "called a synchronizing CUDA operation"


class ThreadCounts(threading.local):
    waits = 0


counts = ThreadCounts()


def waits() -> int:
    """Return how often the calling thread has waited for the GPU."""
    return fake_gpu.waits() if IS_STAND_IN else counts.waits


def pinned_bytes() -> int:
    """Return all pinned memory of this process."""
    if IS_STAND_IN:
        return fake_gpu.pinned_bytes()
    return torch.cuda.host_memory_stats().get("allocated_bytes.current", 0) + PinnedMemory.total_bytes


def count_real_waits() -> None:
    """PyTorch can warn of the waits that its operations hide. Those for the device or an event need wrappers."""
    show_warning = warnings.showwarning
    wait_for_device = torch._C._cuda_synchronize
    wait_for_event = torch.cuda.Event.synchronize

    def count_warning(message, *details):
        if IMPLICIT_WAIT in str(message):
            counts.waits += 1
        else:
            show_warning(message, *details)

    def count_device():
        counts.waits += 1
        wait_for_device()

    def count_event(event):
        if not event.query():
            counts.waits += 1
        wait_for_event(event)

    warnings.filterwarnings("always", IMPLICIT_WAIT)
    warnings.showwarning = count_warning
    torch._C._cuda_synchronize = count_device
    torch.cuda.Event.synchronize = count_event
    torch.cuda.set_sync_debug_mode("warn")


if IS_STAND_IN:
    import fake_gpu
else:
    count_real_waits()
