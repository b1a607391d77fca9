"""Reseeding makes sites differ, and keeps the relation between a site's ranks."""

from __future__ import annotations

import random

import numpy as np
import torch

from atoll.learner.pytorch.data.own_generators import reseed_torch
from atoll.learner.pytorch.data.replay import global_seed
from atoll.learner.random_seeds import reseed_python_and_numpy


def draws(script_seed: int, data_seed: int) -> set[float]:
    with global_seed(script_seed):
        reseed_python_and_numpy(data_seed)
        reseed_torch(data_seed)
        return {random.random(), np.random.rand(), torch.rand(()).item()}


def test_ranks_with_equal_seeds__stay_equal__and_all_others_differ() -> None:
    assert draws(0, data_seed=1) == draws(0, data_seed=1)
    assert draws(0, data_seed=1).isdisjoint(draws(0, data_seed=2))
    assert draws(0, data_seed=1).isdisjoint(draws(1, data_seed=1))
