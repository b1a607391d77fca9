"""A shard's real merger, fed by hand."""

from __future__ import annotations

from pathlib import Path

import torch

from atoll.common.thread_pool import ThreadPool
from atoll.method.outer_step import OuterRates
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage.checkpoints.files import Tensors, read_tensors, write_tensors
from atoll.syncer.machine.events import Input, Merge
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.syncer.shard.versions import FragmentValues
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout
from atoll.tensors.ranges import RANGE_VALUES
from tests.support.reference.codec import encode_fragment

SPECS = (
    TensorSpec("a", (3, 5), "float32"),
    TensorSpec("embed", (70_001,), "float32", embedding=True),
    TensorSpec("long", (RANGE_VALUES + 70_003,), "float32"),
    TensorSpec("statistic", (7,), "float32", kind=BUFFER),
)
WEIGHTS = (3.0, 1.0, 2.5)
RATES = OuterRates(0.7, 0.5, 0.9)


def config(**settings: object) -> RunConfig:
    return RunConfig.from_dict({"run_id": "r", "interval": 1, "fragments": 1, **settings})


class Bench:
    """A merger of one fragment, starting at version 0."""

    def __init__(self, threads: int = 2, specs: tuple[TensorSpec, ...] = SPECS, **settings: object) -> None:
        self.config = config(**settings)
        self.layout = make_layout(specs, 1)
        self.merger = Merger(self.config, self.layout, ThreadPool(threads))
        self.theta = self.flat(0)
        self.state = self.merger.restore(0, Tensors(self.theta.numpy()))

    def flat(self, seed: int) -> torch.Tensor:
        return torch.randn(self.layout.fragments[0].size, generator=torch.Generator().manual_seed(seed))

    def sent(self, seed: int, weight: float, flat: torch.Tensor | None = None) -> Sent:
        [fragment] = self.layout.fragments
        kind = self.config.payload
        payload = encode_fragment(self.flat(seed) if flat is None else flat, fragment, kind).numpy()
        grid = self.merger.grids[0]
        inspected = [inspect_range(payload, grid, index, kind) for index in range(len(grid))]
        return Sent(payload, tensor_norms(grid.ranges, inspected), weight)

    def merge(self, sent: list[Sent], n: int = 1, *, exact: bool = False, rates: OuterRates = RATES, bits: int = 16):
        inputs = tuple(
            Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), contribution.weight)
            for i, contribution in enumerate(sent)
        )
        action = Merge(n, 0, Version(1, n - 1), Version(1, n), inputs, rates, exact, bits, self.config.first_band_rows)
        done, self.made = self.merger.merge(action, self.state, sent)
        return done

    def adopt(self) -> FragmentValues:
        self.state = self.made
        return self.state

    def reload(self, path: Path, *, full: bool = True, exact: bool = False) -> None:
        """Replace the state with that of a checkpoint."""
        hashed = write_tensors(path, self.state.tensors(full=full))
        self.state = self.merger.restore(0, read_tensors(path, hashed, len(self.theta)), exact=exact)
