"""The fingerprint of a data set differs for other rows, and for nothing else."""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset

from atoll.learner.pytorch.data.fingerprint import data_fingerprint, forked_fingerprint
from atoll.protocol.data_messages import Fingerprint
from atoll.syncer.machine.data.datasets import fingerprint_difference


def fingerprint(row: Callable[[int], Any]) -> Fingerprint:
    dataset = type("Rows", (Dataset,), {"__len__": lambda _: 100, "__getitem__": lambda _, index: row(index)})
    return data_fingerprint(DataLoader(dataset()))


def values(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(256, size=(8, 8))


ROWS: dict[str, Callable[[int], Any]] = {
    "tokens": lambda n: {"ids": torch.tensor(values(n)[0]), "mask": [1] * 8},
    "a long prompt": lambda n: {"ids": [*range(500), n]},
    "only labels": lambda n: (n % 100, np.int64(values(n)[0, 0] % 2)),
    "augmented inputs": lambda n: (torch.rand(2), np.int64(n)),
    "text": str,
    "messages": lambda n: {"messages": [{"content": f"count to {n}"}]},
    "bytes": lambda n: values(n).tobytes(),
    "uint16": lambda n: values(n).astype(np.uint16),
    "floats": lambda n: 1e6 + values(n),
    "scaled floats": lambda n: values(n % 100) / (255 if n < 100 else 1),
    "a list of floats": lambda n: {"x": (values(n) / 7).tolist()},
    "bf16": lambda n: torch.tensor(values(n)).bfloat16(),
    "masks": lambda n: torch.tensor(values(n) > 128),
    "images": lambda n: Image.fromarray(values(n).astype(np.uint8)),
    "objects": lambda n: SimpleNamespace(ids=values(n)),
}


@pytest.mark.parametrize("kind", ROWS)
def test_other_rows__differ(kind: str) -> None:
    assert fingerprint_difference(ours := fingerprint(ROWS[kind]), fingerprint(lambda n: ROWS[kind](n + 100)))
    assert ours == fingerprint(ROWS[kind])


@pytest.mark.parametrize(
    "row",
    [
        lambda n, day: {"ids": [1, *[day] * day, 2, *values(n).ravel().tolist()][:40]},
        lambda n, day: {"ids": [token for line in values(n)[: 1 + n % 5].tolist() for token in (1, day, 2, *line)]},
        lambda n, day: {"text": f"Today is {day} May. Count to {n}."},
        lambda n, day: values(n) * (1 + 1e-5 * values(day)),
    ],
    ids=["truncated", "packed", "text", "rounding"],
)
def test_the_date_and_the_machine__do_not_count(row: Callable[[int, int], Any]) -> None:
    assert fingerprint(lambda n: row(n, 3))
    assert not fingerprint_difference(fingerprint(lambda n: row(n, 3)), fingerprint(lambda n: row(n, 4)))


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


class OwnProcessRows(Dataset):
    """Raises any given error in a forked child."""

    def __init__(self, error: str | None) -> None:
        self.error = error
        self.pid = os.getpid()
        self.reads = 0

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> np.ndarray:
        if self.error and os.getpid() != self.pid:
            raise RuntimeError(self.error)
        self.reads += 1
        return values(index)


@pytest.mark.parametrize("error", [None, "Cannot re-initialize CUDA in forked subprocess"])
def test_rows__are_read_in_this_process__only_if_they_are_on_a_gpu(error: str | None) -> None:
    rows = OwnProcessRows(error)
    assert forked_fingerprint(rows) == fingerprint(values) != ()
    assert bool(rows.reads) == bool(error)


def test_rows_that_fail_for_another_reason__open_no_file_in_this_process() -> None:
    rows = OwnProcessRows("the file is locked")
    assert forked_fingerprint(rows) == ()
    assert rows.reads == 0
