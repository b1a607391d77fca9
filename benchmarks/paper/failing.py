"""Decoupled and data-parallel training under the same failures."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import accumulate

from benchmarks.paper.absences import Failures, Law, Steps, crashes, elastic, failures, synchronous
from benchmarks.speedup.tasks import Task
from benchmarks.speedup.trial import STEP_NS, Trial, data_parallel, decoupled


@dataclass(frozen=True, slots=True)
class Row:
    """One run. time and tokens: as a share of those of a run without failures."""

    name: str
    loss: float
    """Held-out, nats."""
    time: float
    tokens: float


def compare(trial: Trial, law: Law, task: Task) -> Iterator[Row]:
    """All ways, one after the other. `trial` says how the decoupled run is made, and how many steps."""
    calm = trial.steps * len(trial.machines)
    yield _decoupled("decoupled, no failures", trial, [], law, task)
    befell = failures(law, len(trial.machines), 3 * trial.steps, trial.seed)
    same_time = _decoupled("decoupled, equal time", trial, befell, law, task)
    yield same_time
    longer = replace(trial, steps=round(trial.steps / same_time.tokens))
    yield _decoupled("decoupled, equal tokens", longer, befell, law, task, calm_steps=trial.steps)

    everyone = tuple(range(len(trial.machines)))
    yield _together("data-parallel, no failures", trial, [(at, everyone) for at in range(trial.steps)], task)
    for name, job in (("elastic", elastic), ("synchronous", synchronous)):
        steps = job(befell, law, len(trial.machines), trial.steps)
        in_time = [(at, present) for at, present in steps if at < trial.steps]
        yield _together(f"data-parallel {name}, equal time", trial, in_time, task)
        sums = accumulate(len(present) for _, present in steps)
        enough = [step for step, before in zip(steps, (0, *sums), strict=False) if before < calm]
        yield _together(f"data-parallel {name}, equal tokens", trial, enough, task)


def quorums(trial: Trial, law: Law, task: Task) -> Iterator[Row]:
    """Every K with and without grace, all with the same failures and for the same time."""
    befell = failures(law, len(trial.machines), 3 * trial.steps, trial.seed)
    for quorum in range(1, len(trial.machines) + 1):
        for name, settings in ((f"K={quorum}", {}), (f"K={quorum} without grace", {"grace_factor": 0.0})):
            one = replace(trial, settings={**trial.settings, "quorum": quorum, **settings})
            yield _decoupled(name, one, befell, law, task)


def _decoupled(name: str, trial: Trial, befell: Failures, law: Law, task: Task, calm_steps: int | None = None) -> Row:
    outcome = decoupled(trial, task, crashes(befell, law, trial.steps, STEP_NS))
    steps = calm_steps or trial.steps
    return Row(
        name,
        outcome.loss,
        trial.steps / steps,
        outcome.tokens / (steps * len(trial.machines) * task.rows * task.row_tokens),
    )


def _together(name: str, trial: Trial, steps: Steps, task: Task) -> Row:
    """One model after these steps, each on the mean gradient of those that were there."""
    outcome = data_parallel(trial, task, [present for _, present in steps])
    tokens = sum(len(present) for _, present in steps) / trial.steps / len(trial.machines)
    ends = trial.steps if name.endswith("time") else steps[-1][0] + 1
    return Row(name, outcome.loss, ends / trial.steps, tokens)
