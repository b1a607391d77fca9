"""Plain torchtitan on the campaign's recipe: one process with the whole batch, and no faults."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from atoll.testing.lab import number_of
from benchmarks.campaign.plan import (
    BATCH_DOUBLING,
    COOLDOWN_BEGIN,
    DOUBLED_BATCH_TOKENS,
    FIRST_BATCH_TOKENS,
    WARMUP_END,
    Branch,
    Plan,
    Recipe,
    decay_of,
)
from benchmarks.campaign.records import SavedModel
from benchmarks.campaign.workspace import Workspace
from benchmarks.cli import as_json


@dataclass(frozen=True)
class Baseline:
    workspace: Workspace
    plan: Plan
    lr: float

    def train_main(self, folder: Path) -> list[SavedModel]:
        """Train the main branch, and return its checkpoints in order."""
        first = self._train(folder / "first", Branch.MAIN, None, BATCH_DOUBLING)
        return first + self._train(folder / "doubled", Branch.MAIN, first[-1], 1.0)

    def train_cooldown(self, main: list[SavedModel], folder: Path) -> list[SavedModel]:
        """Train the cooldown from the last checkpoint before its decay."""
        start = next(model for model in reversed(main) if model.tokens <= COOLDOWN_BEGIN * self.plan.tokens)
        _, end = decay_of(Branch.COOLDOWN)
        return [start._replace(branch=Branch.COOLDOWN), *self._train(folder, Branch.COOLDOWN, start, end)]

    def _train(self, folder: Path, branch: Branch, start: SavedModel | None, end: float) -> list[SavedModel]:
        """Train up to a position. Plain torchtitan counts steps, whatever their batch was."""
        plan = self.plan
        batch_tokens = DOUBLED_BATCH_TOKENS if start else FIRST_BATCH_TOKENS
        first_step = number_of(Path(start.path)) if start else 0
        first_tokens = start.tokens if start else 0
        decay_begin, _ = decay_of(branch)
        recipe = Recipe(
            lr=self.lr,
            batch_tokens=batch_tokens,
            steps=first_step + plan.steps_between(first_tokens / plan.tokens, end, batch_tokens),
            warmup_steps=plan.steps_between(0, WARMUP_END, FIRST_BATCH_TOKENS),
            decay_steps=max(0, plan.steps_between(decay_begin, end, batch_tokens)),
            save_every_steps=plan.steps_between(0, 1 / plan.curve_points, batch_tokens),
            continues=start.path if start else None,
        )
        self.workspace.link_inputs(folder, self.workspace.corpus)
        self.workspace.run_command(folder, *self.workspace.training_command("plain"), CAMPAIGN_RECIPE=as_json(recipe))
        models = []
        for checkpoint in sorted(folder.glob("outputs/checkpoint/step-*"), key=number_of):
            tokens = first_tokens + (number_of(checkpoint) - first_step) * batch_tokens
            models.append(SavedModel(branch, tokens, str(checkpoint)))
        return models
