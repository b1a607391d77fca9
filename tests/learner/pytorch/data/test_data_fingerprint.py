"""The fingerprint of a data set differs for other rows, and for nothing else."""

from __future__ import annotations

import copy
import os
import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from torch.utils.data import BatchSampler, DataLoader, Dataset, Subset

from atoll.errors import ConfigError, DataError, DataUnreachableError
from atoll.learner.pytorch.data.fingerprint import data_fingerprint, forked_fingerprint
from atoll.protocol.data_messages import Fingerprint
from atoll.syncer.machine.data.datasets import fingerprint_difference


def fingerprint(row: Callable[[int], Any]) -> Fingerprint:
    dataset = type("Rows", (Dataset,), {"__len__": lambda _: 100, "__getitem__": lambda _, index: row(index)})
    return data_fingerprint(DataLoader(dataset()))


def values(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).integers(256, size=(8, 8))


def masked(row: int, chances: Any) -> np.ndarray:
    return np.where(np.asarray(chances) < 0.15, 0, values(row).ravel())


ROWS: dict[str, Callable[[int], Any]] = {
    "tokens": lambda n: {"ids": torch.tensor(values(n)[0]), "mask": [1] * 8},
    "a long prompt": lambda n: {"ids": [*range(500), n]},
    "only labels": lambda n: (n % 100, np.int64(values(n)[0, 0] % 2)),
    "augmented inputs": lambda n: (torch.rand(2), np.int64(n)),
    "masked tokens": lambda n: {"ids": masked(n, torch.rand(64).numpy()), "mask": [1] * 8},
    "only augmented floats": lambda n: values(n) + np.random.rand(8, 8),
    "the process seed": lambda n: masked(n, np.random.default_rng([torch.initial_seed(), n]).random(64)),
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


@pytest.mark.parametrize(
    ("create", "draw"),
    [
        (random.Random, lambda chance: [chance.random() for _ in range(64)]),
        (np.random.default_rng, lambda chance: chance.random(64)),
        (np.random.RandomState, lambda chance: chance.rand(64)),
        (torch.Generator, lambda chance: torch.rand(64, generator=chance)),
    ],
)
def test_a_transform_with_its_own_generator__is_compared__and_keeps_its_state(create, draw) -> None:
    class Masked(Dataset):
        def __init__(self, first: int) -> None:
            self.first = first
            self.transforms = [SimpleNamespace(chance=create())]

        def __getitem__(self, index: int) -> np.ndarray:
            return masked(self.first + index, draw(self.transforms[0].chance))

    datasets = [Masked(first) for first in (0, 0, 100)]
    untouched = copy.deepcopy(datasets[0])
    ours, same, other = (data_fingerprint(DataLoader(Subset(each, range(100)))) for each in datasets)
    assert ours == same
    assert fingerprint_difference(ours, other)
    assert np.array_equal(datasets[0][0], untouched[0])


@pytest.mark.parametrize(
    ("row", "message"),
    [(lambda _: random.SystemRandom().random(), "differs between two reads"), (lambda _: object(), "finds no tensors")],
)
def test_rows_that_cannot_be_compared__are_refused__with_the_waiver(row, message: str) -> None:
    with pytest.raises(ConfigError, match=f"{message}.*verify=False"):
        fingerprint(row)


@pytest.mark.parametrize(
    ("error", "kind"), [(KeyError("row"), DataError), (TimeoutError("slow"), DataUnreachableError)]
)
def test_a_read_error__is_raised__with_the_waiver(error: Exception, kind: type[Exception]) -> None:
    def fail(_: int) -> None:
        raise error

    with pytest.raises(kind, match=f"{type(error).__name__}.*verify=False"):
        fingerprint(fail)


def test_a_data_set_that_only_reads_batches__is_compared() -> None:
    def of(first: int) -> Fingerprint:
        methods = {"__len__": lambda _: 100, "__getitem__": lambda _, rows: [first + row for row in rows]}
        batches = BatchSampler(range(100), 4, drop_last=False)
        return data_fingerprint(DataLoader(type("Rows", (), methods)(), None, sampler=batches))

    assert fingerprint_difference(of(0), of(100))


def test_a_worker_init_fn__gets_the_scripts_data_set() -> None:
    class Opened(Dataset):
        def __len__(self) -> int:
            return 100

        def __getitem__(self, index: int) -> np.ndarray:
            return self.read(index)

    def open_files(_: int) -> None:
        torch.utils.data.get_worker_info().dataset.read = values

    loader = DataLoader(Opened(), num_workers=1, multiprocessing_context="fork", worker_init_fn=open_files)
    assert data_fingerprint(loader) == fingerprint(values)


def test_random_state__is_unchanged() -> None:
    def draw(_: int = 0) -> tuple[float, ...]:
        return random.random(), np.random.rand(), torch.rand(()).item()

    def after(action: Callable[[], Any]) -> tuple[float, ...]:
        for seed in (random.seed, np.random.seed, torch.manual_seed):
            seed(0)
        action()
        return draw()

    assert after(lambda: fingerprint(draw)) == after(lambda: fingerprint(lambda n: n)) == after(lambda: None)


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
    with pytest.raises(DataError, match=r"\(RuntimeError: the file is locked\).*verify=False"):
        forked_fingerprint(rows)
    assert rows.reads == 0
