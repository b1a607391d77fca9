"""R53: only restarted learners are merged after a change, and a change never moves the run's position."""

from __future__ import annotations

from math import isclose
from typing import TYPE_CHECKING

from atoll.protocol.config import with_changes
from atoll.storage.tape.records import GrantLine, QuorumLine, Record, ReopenedLine, SettingsLine, StageLine

if TYPE_CHECKING:
    from tests.simulation.world import World


class Stages:
    """Checks the whole tape once the run is over."""

    def __init__(self, world: World) -> None:
        self._world = world

    def check_end(self) -> None:
        tape = self._world.syncer.tape
        self._check_positions(tape)
        lines = [line.stage if isinstance(line, ReopenedLine) else line for line in tape]
        boundaries = {line.first_generation for line in lines if isinstance(line, StageLine)}
        granted = {line.session for line in tape if isinstance(line, GrantLine)}
        generations: dict[int, list[int]] = {}
        for learner in self._world.sessions:
            if learner.session in granted:
                generations.setdefault(id(learner.reader), []).append(learner.session.generation)
        for of_one_process in generations.values():
            crossed = [first for first in boundaries if min(of_one_process) < first <= max(of_one_process)]
            assert not crossed, f"a process with the sessions {of_one_process} has outlived its recipe"

    def _check_positions(self, tape: list[Record]) -> None:
        """In a run by steps, the steps that are done stay the same when a learner changes the length."""
        config = self._world.config
        progress = 0.0
        for line in tape:
            before = config
            match line:
                case StageLine():
                    config = with_changes(config, line.changes)
                    steps_done = line.progress * config.steps
                    assert isclose(steps_done, progress * before.steps), f"{line} moves the run"
                    assert line.progress < 1, f"{line} leaves nothing to train"
                case ReopenedLine() if line.stage is not None:
                    config = with_changes(config, line.stage.changes)
                case SettingsLine() if not line.refused:
                    config = with_changes(config, line.changes)
            if isinstance(line, QuorumLine | ReopenedLine | StageLine):
                progress = line.progress
