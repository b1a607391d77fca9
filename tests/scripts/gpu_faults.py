"""Runs a script with a fault in Atoll's background copies: gpu_faults.py FAULT SCRIPT ARGUMENTS...

The fault begins after `join`, whose self-check would notice some. "uploads nothing" affects all ranks, and any other
fault only the last one.
"""

import os
import runpy
import sys
from pathlib import Path

import torch

from atoll.learner.pytorch.gpu import fragment_copies
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies

kept = []
EXTRAS = {
    "waits": torch.cuda.synchronize,
    "leaks GPU memory": lambda: kept.append(torch.empty(2**26, device="cuda")),
    "leaks pinned memory": lambda: kept.append(torch.empty(2**24, pin_memory=True)),
}
fault = sys.argv[1]
is_last_rank = int(os.environ.get("RANK", 0)) + 1 == int(os.environ.get("WORLD_SIZE", 1))
after_step = GpuCopies.after_step
capture = GpuCopies.capture


def faulty_capture(*arguments):
    EXTRAS[fault]()
    return capture(*arguments)


def plant(copies):
    if fault == "uploads nothing":
        fragment_copies._encode = lambda model, anchor, upload: upload.zero_()
    elif is_last_rank:
        GpuCopies.capture = faulty_capture
    after_step(copies)


GpuCopies.after_step = plant
sys.argv = sys.argv[2:]
sys.path[0] = str(Path(sys.argv[0]).parent)
runpy.run_path(sys.argv[0], run_name="__main__")
