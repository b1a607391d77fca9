"""Prints the result of one function here as JSON: gpu_graphs.py FUNCTION. Each needs the stand-in GPU for itself."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import fake_gpu
import torch

from atoll.learner.machine.events import ApplyMode, ApplyUpdate
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.gpu.streams import accelerator_of
from atoll.protocol.messages import Version
from atoll.tensors.layout import make_layout

GIB = 2**30
DEVICE = torch.device("cuda", 0)


def is_raised(work) -> bool:
    try:
        work()
    except RuntimeError:
        return True
    return False


def habits_of_cuda():
    values = torch.ones(2, device=DEVICE)
    waits_before = fake_gpu.waits()
    doubled = 2 * values
    waits_of_kernel = fake_gpu.waits() - waits_before
    doubled.cpu()
    waits_of_copy = fake_gpu.waits() - waits_before
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        values.add_(1)
    for _ in range(3):
        graph.replay()
    refuses_host_tensor = is_raised(lambda: values + torch.ones(2))
    return {"waits": [waits_of_kernel, waits_of_copy], "replayed": values.tolist(), "refuses": refuses_host_tensor}


def spare_gib_beside_a_graph():
    """Return the spare memory beside 20 GiB of weights and 35 GiB of activations, in three situations."""
    accelerator = accelerator_of([DEVICE])
    weights = torch.empty(20 * GIB, dtype=torch.uint8, device=DEVICE)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        torch.empty(35 * GIB, dtype=torch.uint8, device=DEVICE)
        weights[:1].zero_()
    with_peak_bytes = accelerator.free_bytes()
    torch.cuda.reset_peak_memory_stats()
    after_reset_bytes = accelerator.free_bytes()
    torch.empty(24 * GIB, dtype=torch.uint8, device=DEVICE)
    spare_bytes = {"captured": with_peak_bytes, "reset": after_reset_bytes, "validated": accelerator.free_bytes()}
    return {situation: round(size_bytes / GIB) for situation, size_bytes in spare_bytes.items()}


def breaks_capture(work) -> bool:
    """Return whether another thread breaks the capture of a graph if it does this work."""
    values = torch.ones(2, device=DEVICE)

    def capture():
        with torch.cuda.graph(torch.cuda.CUDAGraph()), ThreadPoolExecutor(1) as thread:
            values.add_(1)
            thread.submit(work).result()

    return is_raised(capture)


def atolls_event_breaks_capture():
    return breaks_capture(accelerator_of([DEVICE]).outbound.record().synchronize)


def atolls_update_breaks_capture():
    accelerator = accelerator_of([DEVICE])
    backend = TorchBackend(torch.nn.Linear(1024, 1024, device=DEVICE))
    [fragment] = make_layout(backend.specs(), 1).fragments
    copies = GpuCopies(accelerator, backend.tensors, "bf16", GIB)

    def begin_update():
        update, anchor = (copies.allocate(fragment.payload_bytes("bf16")) for _ in range(2))
        action = ApplyUpdate(0, Version(1, 1), 0, ApplyMode.REBASE, subtract_sent=False)
        copies.apply(fragment, update, anchor, None, action).wait()
        kept.extend((update, anchor))

    kept = []
    return breaks_capture(begin_update)


def plain_event_breaks_capture():
    return breaks_capture(torch.cuda.current_stream().record_event().synchronize)


print(json.dumps(globals()[sys.argv[1]]()))
