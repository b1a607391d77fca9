"""The fingerprint of a data set differs for other rows, and for nothing else."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from atoll.learner.pytorch.data_fingerprint import data_fingerprint


def fingerprint(row: Callable[[int], Any]) -> tuple[int, ...]:
    dataset = type("Rows", (Dataset,), {"__len__": lambda _: 100, "__getitem__": lambda _, index: row(index)})
    return data_fingerprint(DataLoader(dataset()))


def test_other_rows__differ() -> None:
    for row in (lambda n: {"ids": torch.arange(n + 1)}, lambda n: (torch.rand(2), np.int64(n)), str):
        assert not set(fingerprint(row)) & set(fingerprint(lambda n, row=row: row(n + 100)))


def test_augmentation__floats_and_folders__do_not_count() -> None:
    def row(index: int, folder: str) -> dict[str, Any]:
        flipped = [0, 1][:: random.SystemRandom().choice((1, -1))]
        return {"label": index, "flipped": flipped, "score": 0.1 * len(folder), "file": f"{folder}/{index}.png"}

    assert fingerprint(lambda n: row(n, "/a")) == fingerprint(lambda n: row(n, "../c")) != ()
    assert fingerprint(lambda _: torch.randint(100, (4,))) == ()


def test_augmentation_that_follows_the_process_seed__does_not_count() -> None:
    assert fingerprint(lambda index: np.random.default_rng([torch.initial_seed(), index]).integers(100, size=4)) == ()


def test_a_data_set_that_only_reads_batches__has_no_fingerprint() -> None:
    assert fingerprint(lambda indices: list(map(str, indices))) == ()


def test_random_state__is_unchanged() -> None:
    def draw(_: int = 0) -> tuple[float, ...]:
        return random.random(), np.random.rand(), torch.rand(()).item()

    def after(action: Callable[[], Any]) -> tuple[float, ...]:
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(0)
        action()
        return draw()

    assert after(lambda: fingerprint(draw)) == after(lambda: fingerprint(lambda _: draw()[3])) == after(lambda: None)
