"""What a learner's training thread pays per value that is exchanged, and its longest step() with a large model.

    python -m benchmarks.speed.client
    python -m benchmarks.speed.client --values 100000000 --fragments 24

Capture: theta - anchor, encoded, into the upload buffer. Take: an update that contains what was sent, by rebase, into
the model and the anchor. One thread, bf16, buffers beyond the caches; copying as many fp32 values stands beside.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from atoll.learner.model_fragments import LocalBuffers, ModelFragments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.names import specs_of
from atoll.tensors.layout import make_layout
from benchmarks.common import circumstances, write

GOALS_NS = {"capture": 1.2, "apply": 1.8}
WIDTH = 2048


class Matrices(nn.Module):
    """Square matrices, as most of a transformer is."""

    def __init__(self, values: int) -> None:
        super().__init__()
        count = max(1, values // WIDTH**2)
        self.layers = nn.ParameterList(nn.Parameter(torch.randn(WIDTH, WIDTH) * 0.02) for _ in range(count))


def times_ns(work: Callable[[int], None], sizes: tuple[int, ...], rounds: int) -> tuple[float, float]:
    """(median ns per value, longest single call in ms) over all fragments."""
    per_value, longest = [], 0.0
    for _ in range(rounds):
        for fragment, size in enumerate(sizes):
            started = time.perf_counter_ns()
            work(fragment)
            spent = time.perf_counter_ns() - started
            per_value.append(spent / size)
            longest = max(longest, spent / 1e6)
    return round(statistics.median(per_value), 2), round(longest, 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=100_000_000)
    parser.add_argument("--fragments", type=int, default=24)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    torch.set_num_threads(1)
    model = Matrices(args.values)
    layout = make_layout(specs_of(model), min(args.fragments, len(model.layers)))
    heap = LocalBuffers(layout, "bf16")
    fragments = ModelFragments(TorchBackend(model), layout, "bf16", heap)
    fragments.capture_seed()
    for fragment, size in enumerate(layout.payload_sizes("bf16")):
        heap.inbox(0, size)[:] = heap.upload(fragment)
        fragments.apply(fragment, 0, "adopt", subtract_sent=False)
    sizes = layout.fragment_sizes
    source, target = np.ones(max(sizes), np.float32), np.empty(max(sizes), np.float32)
    copy, _ = times_ns(lambda fragment: np.copyto(target, source), (len(source),) * len(sizes), args.rounds)
    capture, capture_ms = times_ns(fragments.capture, sizes, args.rounds)
    apply, apply_ms = times_ns(
        lambda fragment: fragments.apply(fragment, 0, "rebase", subtract_sent=True), sizes, args.rounds
    )
    found = {"capture": capture, "apply": apply}
    figures = {"values": sum(sizes), "fragments": len(sizes), "copy_fp32_ns": copy, "ns_per_value": found}
    longest = {"capture": capture_ms, "apply": apply_ms, "both, in one step()": round(capture_ms + apply_ms, 1)}
    goals = {f"{name} <= {goal} ns": found[name] <= goal for name, goal in GOALS_NS.items()}
    write("client", {**circumstances(), **figures, "longest_ms": longest, "goals": goals})


if __name__ == "__main__":
    main()
