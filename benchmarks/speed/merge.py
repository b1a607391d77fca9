"""A real merger of one layer of a Llama, whose contributions are in bf16."""

import statistics
import time
import timeit
from collections.abc import Callable

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.method.outer_step import OuterRates
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Input, Merge
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors import bf16
from atoll.tensors.bits import PLAIN
from atoll.tensors.layout import TensorSpec, make_layout


def layer(width: int) -> list[TensorSpec]:
    """Return the matrices of a layer with the proportions of Llama 3."""
    hidden = 7 * width // 2
    shared = width // 4
    rows = {"q": width, "k": shared, "v": shared, "out": width, "gate": hidden, "up": hidden}
    shapes = {name: (count, width) for name, count in rows.items()} | {"down": (width, hidden)}
    return [TensorSpec(name, shape, "float32") for name, shape in shapes.items()]


def cpu_ns(work: Callable[[], object], repeat: int = 3) -> float:
    """Return the median CPU time of `work`."""
    return 1e9 * statistics.median(timeit.repeat(work, timer=time.process_time, repeat=repeat, number=1))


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

    def payloads(self, count: int) -> list[np.ndarray]:
        """Return random contributions in bf16."""
        values = 1e-3 * np.random.default_rng(0).standard_normal(self.values, dtype=np.float32)
        words = bf16.to_payload(values, np.dtype(np.uint16))
        return [np.roll(words, shift).view(np.uint8) for shift in range(count)]

    def check(self, payloads: list[np.ndarray]) -> list[Sent]:
        """Inspect the contributions, as the syncer does when they arrive."""
        ranges_to_check = [(payload, index) for payload in payloads for index in range(len(self.grid))]
        inspected = self.pool.map(lambda pair: inspect_range(pair[0], self.grid, pair[1], "bf16"), ranges_to_check)
        rows = [inspected[start : start + len(self.grid)] for start in range(0, len(inspected), len(self.grid))]
        return [
            Sent(payload, tensor_norms(self.grid.ranges, row), 1.0, decay=self.decay)
            for payload, row in zip(payloads, rows, strict=True)
        ]

    def merge(self, sent: list[Sent], band_rows: int, bits: int = PLAIN) -> None:
        """Merge the contributions into a new version, and discard it."""
        inputs = tuple(
            Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), contribution.weight)
            for i, contribution in enumerate(sent)
        )
        action = Merge(1, 0, Version(1, 0), Version(1, 1), inputs, OuterRates(0.7, 0.5), bits=bits, band_rows=band_rows)
        done, _ = self.merger.merge(action, self.state, sent)
        assert done.finite
