"""A site of two ranks with loader workers stops and continues, and repeats no sample."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path

import pytest
import webdataset

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT

TRAIN = str(SCRIPT.with_name("noted_files.py"))
TWO_RANKS = ("--", sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2")
SAMPLES = 8000
SESSION_SAMPLES = 600


def write_files(folder: Path, file_samples: int) -> None:
    folder.mkdir()
    for first in range(0, SAMPLES, file_samples):
        with webdataset.TarWriter(str(folder / f"{first}.tar")) as writer:
            for row in range(first, first + file_samples):
                writer.write({"__key__": str(row), "cls": row})


def trained(folder: Path) -> list[str]:
    return [key for path in folder.glob("samples-*.txt") for key in path.read_text().split()]


def train_a_while(start_atoll, folder: Path):
    """Start or continue the run, and return its process once it has trained on some more samples."""
    target = len(trained(folder)) + SESSION_SAMPLES
    process = start_atoll(
        "run", "--listen", "127.0.0.1:0", "--run", "run", "--steps", "100000", *FAST, *TWO_RANKS, TRAIN
    )
    wait_for(lambda: len(trained(folder)) >= target, "more samples", of=process)
    return process


def repeated(folder: Path) -> list[str]:
    return [key for key, count in Counter(trained(folder)).items() if count > 1]


@pytest.mark.slow
@pytest.mark.parametrize("file_samples", [5, 200], ids=["late leases", "open files"])
def test_sigterm_and_a_restart__repeat_nothing(start_atoll, tmp_path: Path, file_samples: int) -> None:
    write_files(tmp_path / "data", file_samples)
    for _ in range(2):
        process = train_a_while(start_atoll, tmp_path)
        process.terminate()
        process.communicate(timeout=60)
    assert repeated(tmp_path) == []
