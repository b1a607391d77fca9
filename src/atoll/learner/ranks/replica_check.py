"""Detects ranks that hold different values of the same block, before their work is announced.

These are replicas whose gradients are not averaged, undeclared experts, or pipeline stages that use the same names.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Sequence

import numpy as np

from atoll.errors import ConfigError
from atoll.learner.ranks.messages import Samples
from atoll.learner.ranks.model import PendingSamples, RankModel
from atoll.learner.ranks.regions import Block
from atoll.learner.ranks.union import KEEP_NAMES
from atoll.protocol.codec import Shape, encode

_CHANGES = Shape(list[tuple[str, bytes]])
VALUES = 32
KEY_STRIDE = 31
TOLERANCE = 0.01
"""Largest distance of two replicas, relative to their change since `join`. Under tensor parallelism each rank computes
the gradient of a replicated weight by itself, and some GPU kernels are not deterministic."""


class ReplicaSampler:
    """Samples one rank's replicated blocks at each capture. Never waits for the GPU after `joined`."""

    def __init__(self, model: RankModel) -> None:
        self._model = model
        share = model.share
        self._blocks = [[part.block for part in parts if part.block.is_replicated] for parts in share.parts]
        self._all = list({block.key: block for blocks in self._blocks for block in blocks}.values())
        self._at_join: dict[str, np.ndarray] = {}
        self._captures = 0
        self._unreported: deque[tuple[int, list[Block], PendingSamples]] = deque()

    def joined(self) -> None:
        """Remember the run's values, which all ranks hold now."""
        self._at_join = dict(zip((block.key for block in self._all), self._sample(self._all).get(), strict=True))

    def take(self, fragment: int) -> PendingSamples | None:
        """Begin a sample. In the first round it covers the whole model, so that no other fragment is merged either."""
        self._captures += 1
        if not (blocks := self._all if self._captures <= len(self._blocks) else self._blocks[fragment]):
            return None
        self._unreported.append((self._captures, blocks, samples := self._sample(blocks)))
        return samples

    def _sample(self, blocks: Sequence[Block]) -> PendingSamples:
        return self._model.sample([block.key for block in blocks], VALUES)

    def arrived(self) -> list[Samples]:
        """Return the samples that have reached the host since the last call."""
        found = []
        while self._unreported and self._unreported[0][-1].ready():
            capture, blocks, samples = self._unreported.popleft()
            values = zip(blocks, samples.get(), strict=True)
            changes = encode_changes((block, now - self._at_join[block.key]) for block, now in values)
            found.append(Samples(capture, changes))
        return found


def encode_changes(changes: Iterable[tuple[Block, np.ndarray]]) -> bytes:
    """Return the name and position of each block, with its fp32 values."""
    return encode([(_label(block), values.tobytes()) for block, values in changes])


def _label(block: Block) -> str:
    return f"{block.name}\n{block.region.starts}{block.region.shape}"


class ReplicaCheck:
    """Compares the samples of all ranks, on rank 0."""

    def __init__(self) -> None:
        self._first: dict[int, dict[str, tuple[int, bytes]]] = defaultdict(dict)
        """The first rank that has reported each block, and its values; by capture."""
        self._checked: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        """Samples that were compared; by capture, then by a few of their bytes, because hashing all is slow."""
        self._ended = 0

    def add(self, rank: int, samples: Sequence[Samples]) -> None:
        """Raise ConfigError if this rank's values differ from those of another."""
        for capture, changes in samples:
            checked = self._checked[capture]
            key = changes[::KEY_STRIDE]
            if checked.get(key) == changes:
                continue
            checked[key] = changes
            first = self._first[capture]
            for label, change in _CHANGES.decode(changes):
                other, expected = first.setdefault(label, (rank, change))
                if change != expected and _differ(change, expected):
                    raise _different_values(label.partition("\n")[0], *sorted((rank, other)))

    def capture_ended(self) -> None:
        """Forget the oldest capture, which all ranks have reported."""
        self._ended += 1
        self._first.pop(self._ended, None)
        self._checked.pop(self._ended, None)


def _differ(one: bytes, other: bytes) -> bool:
    first, second = (np.frombuffer(each, dtype=np.float32).astype(np.float64) for each in (one, other))
    with np.errstate(invalid="ignore"):  # the syncer refuses values that are not finite
        return bool(np.linalg.norm(first - second) > TOLERANCE * np.linalg.norm(first))


def _different_values(name: str, first: int, second: int) -> ConfigError:
    if first == second:
        return ConfigError(
            f"rank {first} of this learner holds two copies of {name!r} with different values; give tied weights the "
            "same gradient, or make them one Parameter"
        )
    return ConfigError(
        f"rank {first} and rank {second} of this learner hold different values of {name!r}; declare experts with "
        'atoll.join(..., experts={"*.experts": expert_group}), sum the gradients of tied weights, '
        f"average those of replicas (DistributedDataParallel), and note that {KEEP_NAMES}"
    )
