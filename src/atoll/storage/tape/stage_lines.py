"""Builds the lines with which a run enters another stage. protocol/stages.py has the rules."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from atoll.protocol.config import NO_LENGTH, RunConfig
from atoll.protocol.model_settings import differences, updated_settings
from atoll.protocol.stages import (
    PERMISSION_NS,
    Permission,
    Position,
    Stage,
    StageRequest,
    describe_differences,
    describe_position,
    requested_config,
    settings_of_stage,
)
from atoll.storage.tape.records import StageLine

NAMED_SETTINGS_MAX = 4


@dataclass(frozen=True, kw_only=True)
class Boundary:
    """The instant at which a stage ends."""

    now_ns: int
    slot: int
    present: RunConfig
    """The settings of the stage that ends."""
    model_settings: str | None
    """The model settings of that stage; None if they equal the layout's."""
    position: Position
    """The position from which the run continues."""
    first_generation: int
    lr: float

    def permit(self, request: StageRequest, event: str = "a new recipe was permitted") -> StageLine:
        """Return the line for the owner's command. Raises ConfigError."""
        new = requested_config(self.present, request)
        self.position.check_tokens_are_known(new)
        has_length = request.length != NO_LENGTH
        if has_length:
            self.position.check_tokens_remain(new)
        line = self._next_stage(event, new, self.model_settings)
        return replace(line, permission=Permission(self.now_ns + PERMISSION_NS, keeps_length=has_length))

    def change(self, learner: str, new: RunConfig, run_settings: str, learner_settings: str) -> StageLine:
        """Return the line for the first learner with an edited recipe. The last two arguments describe the models."""
        changed = list(differences(run_settings, learner_settings))
        phrases = [f"{name:.80}={value:.80} instead of {old:.80}" for name, old, value in changed[:NAMED_SETTINGS_MAX]]
        model_settings = updated_settings(run_settings, learner_settings)
        return self._next_stage(f"learner {learner} changed the recipe", new, model_settings, phrases)

    def restore(self, stage: Stage) -> StageLine:
        """Return the line for a rollback to an earlier stage, whose settings `position` has."""
        config = self.position.config
        progress = min(1.0, self.position.progress_under(config))
        return self._line("a rollback restored its checkpoint's recipe", stage, config, progress)

    def _next_stage(
        self, event: str, new: RunConfig, model_settings: str | None, phrases: Iterable[str] = ()
    ) -> StageLine:
        number = self.present.newest_stage + 1
        stage = Stage(number, settings_of_stage(new), model_settings)
        progress = min(1.0, self.position.progress_under(new))
        return self._line(event, stage, replace(new, newest_stage=number), progress, phrases)

    def _line(
        self, event: str, stage: Stage, new: RunConfig, progress: float, phrases: Iterable[str] = ()
    ) -> StageLine:
        details = ", ".join([*describe_differences(self.present, new), *phrases])
        summary = f"{event}: {details}" if details else event
        before = self.present.to_dict()
        return StageLine(
            now_ns=self.now_ns,
            slot=self.slot,
            text=f"{summary}; the run continues {describe_position(new, progress)}",
            stage=stage,
            changes=tuple((name, value) for name, value in new.to_dict().items() if value != before[name]),
            progress=progress,
            first_generation=self.first_generation,
            lr=self.lr,
        )
