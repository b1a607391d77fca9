"""Streams of an accelerator that is not there: work is done on the CPU, as late as the order of a real one allows."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable

import torch

from atoll.learner.pytorch.gpu.streams import Accelerator

_WORKING = threading.RLock()
"""A rank on another machine waits for events in a second thread, which must not overtake work in progress."""


class LateEvent:
    """Each question lets the lane do a little more, or nothing."""

    def __init__(self, lane: LateLane, position: int) -> None:
        self._lane, self._position = lane, position

    def query(self) -> bool:
        with _WORKING:
            if self._lane.chance.random() < self._lane.speed:
                self._lane.run(self._lane.done + self._lane.chance.randint(0, 4))
            return self._lane.done >= self._position

    def synchronize(self) -> None:
        self._lane.run(self._position)


class LateLane:
    """Does nothing before somebody waits for it, or `run` is called."""

    def __init__(self, chance: random.Random, speed: float = 0.5) -> None:
        self.chance, self.speed = chance, speed
        self.done = 0
        self._work: list[Callable[[], object]] = []

    def do(self, work: Callable[[], object]) -> None:
        self._work.append(work)

    def record(self) -> LateEvent:
        return LateEvent(self, len(self._work))

    def wait(self, event: LateEvent) -> None:
        self._work.append(event.synchronize)

    def stall(self) -> None:
        """It is late anyway."""

    def run(self, until: int | None = None) -> None:
        """Up to that position; None: all that was given."""
        with _WORKING, torch.no_grad():
            while self.done < min(len(self._work), len(self._work) if until is None else until):
                work, self._work[self.done] = self._work[self.done], int
                self.done += 1
                work()


class PromptLane(LateLane):
    """Does its work when it is given: what a CPU is to the script that trains on it."""

    def do(self, work: Callable[[], object]) -> None:
        super().do(work)
        self.run()

    def wait(self, event: LateEvent) -> None:
        super().wait(event)
        self.run()


def late_accelerator(seed: int, *, prompt: bool = False) -> Accelerator:
    """prompt: only the side lane is late."""
    chance = random.Random(seed)
    training = (PromptLane if prompt else LateLane)(chance)
    return Accelerator(torch.device("cpu"), training, LateLane(chance), lambda memory: None, lambda: 2**30)
