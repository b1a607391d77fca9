"""Gives a stream random generators of its own, so that its order does not depend on what the script draws meanwhile."""

import random
import zlib
from typing import Any, NamedTuple

import numpy as np
import torch

from atoll.learner.data.leases import Leases
from atoll.learner.random_seeds import mixed_seed

SEED_STEP = 1_000_003
"""Distance between the seeds of two ranks. It is far above any number of passes."""


class RankSeeds(NamedTuple):
    """The number that a rank adds to the seed of each global generator."""

    python: int = 0
    numpy: int = 0
    torch: int = 0


def rank_seeds_of(leases: Leases) -> RankSeeds:
    """Keep each generator equal on all ranks if the script has seeded it equally, and different otherwise.

    A stream that shuffles its files and then divides them needs the first, and one that samples needs the second.
    """
    states = (random.getstate(), np.random.get_state(legacy=False), torch.initial_seed())
    checksums = [zlib.crc32(repr(state).encode()) for state in states]
    own_seed = SEED_STEP * leases.setup.rank % 2**31
    return RankSeeds(*(0 if leases.agree(checksum) == checksum else own_seed for checksum in checksums))


def reseed_torch(data_seed: int) -> None:
    """Give PyTorch's generators for the CPU and for this rank's device their next seeds (random_seeds.py)."""
    torch.default_generator.manual_seed(mixed_seed(data_seed, torch.get_rng_state().numpy().tobytes()))
    device = torch.get_device_module()
    if hasattr(device, "get_rng_state") and hasattr(device, "is_initialized") and device.is_initialized():
        device.manual_seed(mixed_seed(data_seed, device.get_rng_state().numpy().tobytes()))


class OwnGenerators:
    """Replaces the global generators of Python, NumPy and PyTorch's CPU within each block, and keeps their state."""

    def __init__(self, rank_seeds: RankSeeds, seed: int) -> None:
        self._python_state = random.Random(rank_seeds.python + seed).getstate()
        self._numpy_generator: Any = np.random.MT19937(rank_seeds.numpy + seed)
        self._torch_state = torch.Generator().manual_seed(rank_seeds.torch + seed).get_state()

    def __enter__(self) -> None:
        self._swap()

    def __exit__(self, *_: object) -> None:
        self._swap()

    def _swap(self) -> None:
        python_state = random.getstate()
        numpy_generator = np.random.get_bit_generator()
        torch_state = torch.get_rng_state()
        random.setstate(self._python_state)
        np.random.set_bit_generator(self._numpy_generator)
        torch.set_rng_state(self._torch_state)
        self._python_state = python_state
        self._numpy_generator = numpy_generator
        self._torch_state = torch_state
