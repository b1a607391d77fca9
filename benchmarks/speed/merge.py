"""Measures the syncer's time to check contributions and merge them, including the outer step and the digests.

    python -m benchmarks.speed.merge
    python -m benchmarks.speed.merge --width 1024 --learners 2 --merge rda

The fragment is one layer of a Llama. At the default width, it has 218M parameters, and the benchmark needs 9 GB of
memory. Contributions are in bf16 and in no cache. For comparison, the same run measures a copy of as many fp32 values.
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

from atoll.common.host.allocator import tune_allocator
from atoll.common.thread_pool import ThreadPool
from atoll.method.bands import BAND_ROWS
from atoll.method.outer_step import OuterRates
from atoll.method.rules import MERGE_RULES
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Input, Merge
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors import bf16
from atoll.tensors.layout import TensorSpec, make_layout
from benchmarks.common import circumstances, write


def layer(width: int) -> list[TensorSpec]:
    """Return the matrices of a layer with the proportions of Llama 3."""
    hidden = 7 * width // 2
    shared = width // 4
    rows = {"q": width, "k": shared, "v": shared, "out": width, "gate": hidden, "up": hidden}
    shapes = {name: (count, width) for name, count in rows.items()} | {"down": (width, hidden)}
    return [TensorSpec(name, shape, "float32") for name, shape in shapes.items()]


def timed(work: Callable[[], Any], values: int, repeat: int) -> dict[str, float]:
    """Return the median wall time and CPU time of `work`, in nanoseconds per value."""
    rows = []
    for _ in range(repeat):
        cpu = time.process_time_ns()
        wall = time.perf_counter_ns()
        work()
        rows.append(((time.perf_counter_ns() - wall) / values, (time.process_time_ns() - cpu) / values))
    walls, cpus = zip(*rows, strict=True)
    return {"wall_ns": round(statistics.median(walls), 2), "cpu_ns": round(statistics.median(cpus), 2)}


class Bench:
    """A merger of one fragment."""

    def __init__(self, specs: list[TensorSpec], threads: int, rule: str) -> None:
        values = sum(spec.size for spec in specs)
        settings = {"run_id": "bench", "fragments": 1, "interval": 1, "merge": rule, "update_ratio_gate": 0}
        self.pool = ThreadPool(threads)
        self.values = values
        self.merger = Merger(RunConfig.from_dict(settings), make_layout(specs, 1), self.pool)
        self.decay = np.full(len(specs), 1e-3, np.float32).tobytes()
        self.grid = self.merger.grids[0]
        state = self.merger.restore(0, Tensors(np.full(values, 0.02, np.float32)))
        assert state is not None
        self.state = state

    def payload(self, seed: int) -> np.ndarray:
        """Return a random contribution in bf16."""
        rng = np.random.default_rng(seed)
        return bf16.to_payload(rng.standard_normal(self.values, dtype=np.float32) * 1e-3, np.dtype(np.uint16)).view(
            np.uint8
        )

    def check(self, payloads: list[np.ndarray]) -> list[Sent]:
        """Inspect the contributions, as the syncer does when they arrive."""
        ranges_to_check = [(payload, index) for payload in payloads for index in range(len(self.grid))]
        inspected = self.pool.map(lambda pair: inspect_range(pair[0], self.grid, pair[1], "bf16"), ranges_to_check)
        rows = [inspected[start : start + len(self.grid)] for start in range(0, len(inspected), len(self.grid))]
        return [
            Sent(payload, tensor_norms(self.grid.ranges, row), 1.0, decay=self.decay)
            for payload, row in zip(payloads, rows, strict=True)
        ]

    def merge(self, sent: list[Sent], band_rows: int) -> None:
        """Merge the contributions into a new version, and discard it."""
        inputs = tuple(
            Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), contribution.weight)
            for i, contribution in enumerate(sent)
        )
        action = Merge(1, 0, Version(1, 0), Version(1, 1), inputs, OuterRates(0.7, 0.5), band_rows=band_rows)
        done, _ = self.merger.merge(action, self.state, sent)
        assert done.finite


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=4096)
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--merge", choices=list(MERGE_RULES), default="orthogonalize")
    args = parser.parse_args()
    if min(args.width // 8, args.learners, args.threads, args.repeat) < 1:
        parser.error("--width must be at least 8, and --learners, --threads and --repeat at least 1")
    tune_allocator()  # These two settings are those of the syncer.
    threadpool_limits(1, "blas")
    bench = Bench(layer(args.width), args.threads, args.merge)
    measure = partial(timed, values=bench.values, repeat=args.repeat)
    payloads = [bench.payload(seed) for seed in range(args.learners)]
    results = {
        "copy_fp32": measure(partial(np.copyto, np.ones(bench.values, np.float32), bench.state.theta)),
        "check": measure(partial(bench.check, payloads)),
    }
    sent = bench.check(payloads)
    widths = [rows for rows in BAND_ROWS if rows <= max(args.width, BAND_ROWS[0])]
    for rows in widths if MERGE_RULES[args.merge].orthogonalizes else widths[:1]:
        merge = measure(partial(bench.merge, sent, rows))
        results[f"merge, {rows} rows"] = merge | {"latency_s": round(merge["wall_ns"] * bench.values / 1e9, 2)}
    write("merge", {**circumstances(), **vars(args), "values": bench.values, **results})


if __name__ == "__main__":
    main()
