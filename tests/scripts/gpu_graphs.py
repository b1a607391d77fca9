"""Prints the result of one function here as JSON: gpu_graphs.py FUNCTION. Each needs a process for itself."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import gpu_counters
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
    waits_before = gpu_counters.waits()
    doubled = 2 * values
    waits_of_kernel = gpu_counters.waits() - waits_before
    doubled.cpu()
    waits_of_copy = gpu_counters.waits() - waits_before
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        values.add_(1)
    for _ in range(3):
        graph.replay()
    refuses_host_tensor = is_raised(lambda: values + torch.ones(2))
    return {"waits": [waits_of_kernel, waits_of_copy], "replayed": values.tolist(), "refuses": refuses_host_tensor}


def used_gib_beside_a_graph():
    """Return the memory that is not spare, beside 2 GiB of weights and a graph with 3 GiB of activations."""
    accelerator = accelerator_of([DEVICE])
    values = torch.ones(2, device=DEVICE)
    before_bytes = accelerator.free_bytes()
    weights = torch.empty(2 * GIB, dtype=torch.uint8, device=DEVICE)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        torch.empty(3 * GIB, dtype=torch.uint8, device=DEVICE)
        values.zero_()
    spare_bytes = {"captured": accelerator.free_bytes()}
    torch.cuda.reset_peak_memory_stats()
    spare_bytes["reset"] = accelerator.free_bytes()
    torch.empty(len(weights), dtype=torch.uint8, device=DEVICE)
    spare_bytes["validated"] = accelerator.free_bytes()
    return {situation: round((before_bytes - size_bytes) / GIB) for situation, size_bytes in spare_bytes.items()}


def used_gib_beside_a_cache():
    """Return the memory that is not spare, after batches of 1, 2 and 3 GiB have each left a block in the cache."""
    accelerator = accelerator_of([DEVICE])
    before_bytes = accelerator.free_bytes()
    for size_gib in (1, 2, 3):
        torch.empty(size_gib * GIB, dtype=torch.uint8, device=DEVICE)
    spare_bytes = {"cached": accelerator.free_bytes()}
    torch.cuda.empty_cache()
    spare_bytes["emptied"] = accelerator.free_bytes()
    return {situation: round((before_bytes - size_bytes) / GIB) for situation, size_bytes in spare_bytes.items()}


def pool_has_a_copy_stream():
    accelerator = accelerator_of([DEVICE])
    own = set()
    for stream in (accelerator.outbound, accelerator.inbound):
        stream.do(lambda: own.add(torch.cuda.current_stream().cuda_stream))
    pool = {torch.cuda.Stream(DEVICE, priority).cuda_stream for priority in (0, -1) for _ in range(100)}
    return bool(own & pool)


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
