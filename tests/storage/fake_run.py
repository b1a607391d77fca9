"""A run directory whose commits a test writes."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch

from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage import run_directory
from atoll.storage.records import MergedContribution, SeedLine, SlotLine, StagedFile
from atoll.storage.staged_files import Staging
from atoll.storage.tape import Tape
from atoll.syncer.machine.fragments import staged_name
from atoll.tensors.hashing import digest
from atoll.tensors.layout import Fragment, Layout, TensorSpec, make_layout

SPECS = (
    TensorSpec("a", (2, 3), "float32"),
    TensorSpec("b", (5,), "bfloat16"),
    TensorSpec("c", (4,), "float32", aliases=("d",)),
)
FRAGMENTS = 3
WORK = ContributionId(SessionId("a", 1), 0, 1)


def stage(folder: Path, name: str, fragment: int, version: Version, slot: int, theta: np.ndarray) -> StagedFile:
    """Theta in one range, and momentum that is zero."""
    staging, momentum = Staging(folder, name, len(theta)), np.zeros_like(theta)
    staging.write("theta", 0, theta)
    staging.write("momentum", 0, momentum)
    digests = [[digest(memoryview(each).cast("B"))] for each in (theta, momentum)]
    try:
        return staging.finish(Fragment(fragment, ()), version, slot, digests)
    finally:
        staging.close()


class FakeRun:
    """A run directory whose commits the test writes: in slot t every value of the fragment is t + 1/3."""

    def __init__(self, path: Path, payload: str = "bf16") -> None:
        self.path = path
        self.layout: Layout = make_layout(SPECS, FRAGMENTS)
        directory = run_directory.open_rundir(path, "r")
        config = RunConfig.from_dict(
            {"run_id": "r", "steps": 30, "interval": FRAGMENTS, "fragments": FRAGMENTS, "payload": payload}
        )
        directory.write_settings(config.to_dict())
        directory.write_layout(self.layout)
        self.folder = directory.staged
        self.tape = Tape(directory.tape, directory.take_term().number, "")

    def commit(self, slot: int) -> None:
        """Slot t makes version t of its fragment."""
        fragment = slot % FRAGMENTS
        version = Version(1, slot)
        merged = (MergedContribution(WORK, version, 1, 1, 1, 1.0, "", 1.0),)
        staged = self.stage(fragment, slot)
        self.tape.append(SlotLine(slot, slot, fragment, version, version, merged, (staged,), "", 1.0, 0, 0), sync=True)

    def stage(self, fragment: int, slot: int) -> StagedFile:
        theta = self.theta(fragment, slot)
        version = Version(1, slot)
        # Slots of a fragment are FRAGMENTS apart, an odd number: its files take turns.
        name = staged_name(fragment, version)
        return stage(self.folder, name, fragment, version, slot, theta.numpy())

    def theta(self, fragment: int, slot: int) -> torch.Tensor:
        return torch.full((self.layout.fragments[fragment].size,), slot + 1 / 3)

    def begin(self, last: int) -> None:
        staged = tuple((self.stage(fragment, 0),) for fragment in range(FRAGMENTS))
        self.tape.append(SeedLine(0, "file", Version(1, 0), staged, ("",) * FRAGMENTS), sync=True)
        for slot in range(1, last + 1):
            self.commit(slot)
