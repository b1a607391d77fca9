"""What merging costs the syncer, per value of a fragment: bytes checked, merged, outer step, update, digests.

    python -m benchmarks.speed.merge
    python -m benchmarks.speed.merge --values 16777216 --repeat 5 --merge rda

Contributions are in bf16 and in no cache. For comparison, the same run
measures a copy of as many fp32 values.
"""

from __future__ import annotations

import argparse
import os
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from atoll.common.allocator import tune_allocator
from atoll.common.thread_pool import ThreadPool
from atoll.method.outer_step import OuterRates
from atoll.method.rules import MERGE_RULES
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Input, Merge
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors import kernels, kernels_numpy
from atoll.tensors.layout import TensorSpec, make_layout
from benchmarks.common import circumstances, write

WIDTH = 4096


def timed(work: Callable[[], Any], values: int, repeat: int) -> dict[str, float]:
    """Medians of wall and CPU nanoseconds per value."""
    rows = []
    for _ in range(repeat):
        cpu, wall = time.process_time_ns(), time.perf_counter_ns()
        work()
        rows.append(((time.perf_counter_ns() - wall) / values, (time.process_time_ns() - cpu) / values))
    walls, cpus = zip(*rows, strict=True)
    return {"wall_ns": round(statistics.median(walls), 2), "cpu_ns": round(statistics.median(cpus), 2)}


class Bench:
    """One fragment of `values` parameters, in matrices of 1,024 x 4,096 and one embedding."""

    def __init__(self, values: int, threads: int, rule: str) -> None:
        sizes = [min(4_194_304, values - start) for start in range(0, values, 4_194_304)]
        specs = [
            TensorSpec(f"t{i:03}", (size // WIDTH, WIDTH), "float32", embedding=i == 0) for i, size in enumerate(sizes)
        ]
        settings = {"run_id": "bench", "steps": 1, "fragments": 1, "interval": 1, "merge": rule}
        self.pool, self.values = ThreadPool(threads), values
        self.merger = Merger(RunConfig.from_dict(settings), make_layout(specs, 1), self.pool)
        self.decay = np.full(len(specs), 1e-3, np.float32).tobytes()
        self.grid = self.merger.grids[0]
        state = self.merger.restore(0, Tensors(np.full(values, 0.02, np.float32)))
        assert state is not None
        self.state = state

    def payload(self, seed: int) -> np.ndarray:
        """A contribution."""
        chance = np.random.default_rng(seed)
        return kernels_numpy.narrowed(
            chance.standard_normal(self.values, dtype=np.float32) * 1e-3, np.dtype(np.uint16)
        ).view(np.uint8)

    def check(self, payloads: list[np.ndarray]) -> list[Sent]:
        """As contributions are looked at when they arrive."""
        places = [(payload, index) for payload in payloads for index in range(len(self.grid))]
        looked = self.pool.map(lambda place: inspect_range(place[0], self.grid, place[1], "bf16"), places)
        rows = [looked[start : start + len(self.grid)] for start in range(0, len(looked), len(self.grid))]
        return [
            Sent(payload, tensor_norms(self.grid.ranges, row), 1.0, decay=self.decay)
            for payload, row in zip(payloads, rows, strict=True)
        ]

    def merge(self, sent: list[Sent]) -> None:
        """To the bytes of a new version, which is then forgotten."""
        inputs = tuple(Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), each.weight) for i, each in enumerate(sent))
        action = Merge(1, 0, Version(1, 0), Version(1, 1), inputs, OuterRates(0.7, 0.5))
        assert self.merger.merge(action, self.state, sent)[0].finite


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--values", type=int, default=16_777_216)
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--repeat", type=int, default=5)
    parser.add_argument("--merge", choices=list(MERGE_RULES), default="orthogonalize")
    args = parser.parse_args()
    if min(args.values, args.threads, args.repeat) < 1:
        parser.error("--values, --threads and --repeat must be at least 1")
    args.values = -(-args.values // WIDTH) * WIDTH
    tune_allocator()  # these two as in the syncer
    threadpool_limits(1, "blas")
    assert not kernels.missing(), kernels.missing()
    results: dict[str, Any] = {}
    source = np.ones(args.values, np.float32)
    target = np.empty_like(source)
    results["copy_fp32"] = timed(lambda: np.copyto(target, source), args.values, args.repeat)
    bench = Bench(args.values, args.threads, args.merge)
    for learners in (2, 4, 8):
        payloads = [bench.payload(seed) for seed in range(learners)]
        sent = bench.check(payloads)
        check = timed(partial(bench.check, payloads), args.values, args.repeat)
        merge = timed(partial(bench.merge, sent), args.values, args.repeat)
        both = {name: round(check[name] + merge[name], 2) for name in check}
        results[f"M={learners}"] = {"check": check, "merge": merge, "both": both}
        print(f"M={learners}: check {check}, merge {merge}, both {both}", flush=True)
    write("merge", {**circumstances(), "values": args.values, "threads": args.threads, **results})


if __name__ == "__main__":
    main()
