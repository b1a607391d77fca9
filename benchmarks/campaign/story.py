"""The course of the campaign: what fails, and what the owner does."""

from __future__ import annotations

import time
from collections.abc import Callable

from atoll.errors import RunError
from benchmarks.campaign.lab import BranchRun, Lab
from benchmarks.campaign.plan import (
    BATCH_DOUBLING,
    DATA_OUTAGE,
    DOUBLED_BATCH_TOKENS,
    FIRST_BATCH_TOKENS,
    FORK,
    PREEMPTIONS_END,
    ROLLBACK,
    ROLLBACK_TARGET,
    SYNCER_OUTAGE,
    Branch,
    Plan,
)
from benchmarks.campaign.records import PREEMPTIONS, BranchCounts, Event, EventKind, History, SavedModel
from benchmarks.campaign.steps import Step, count_repeats
from benchmarks.common import circumstances

POLL_S = 2.0
STANDSTILL_S = 600.0


class Campaign:
    def __init__(self, lab: Lab, plan: Plan, lr: float) -> None:
        self._lab = lab
        self._plan = plan
        self._lr = lr
        self._main = BranchRun(lab, Branch.MAIN)
        self._cooldown = BranchRun(lab, Branch.COOLDOWN)
        self._runs = (self._main, self._cooldown)
        self._events: list[Event] = []
        self._began_s = time.monotonic()

    def run(self) -> tuple[History, list[SavedModel]]:
        """Train both branches to their ends. Raises RunError if a command fails, or if the run stands still."""
        origin = circumstances()
        self._main.start(self._plan.recipe(Branch.MAIN, self._lr, FIRST_BATCH_TOKENS))

        self._train_to(SYNCER_OUTAGE)
        with self._lab.silent_leader():
            self._train_through_outage(EventKind.SYNCER_OUTAGE)

        self._train_to(DATA_OUTAGE)
        with self._lab.unreachable_data():
            self._preempt_next()  # Its replacement must start without data.
            self._train_through_outage(EventKind.DATA_OUTAGE)

        self._train_to(BATCH_DOUBLING)
        self._double_batch()

        self._train_to(ROLLBACK)
        undone = self._roll_back()

        self._train_to(FORK)
        forked_at_s = self._fork()

        self._train_until(lambda: all(job.has_ended for run in self._runs for job in run.jobs))
        for run in self._runs:
            run.export()
        counts = self._count(undone, forked_at_s)
        history = History(origin, self._elapsed_s(), self._events, sum(step.tokens for step in undone), counts)
        return history, self._main.models + self._cooldown.models

    # ------------------------------------------------------------ the owner

    def _double_batch(self) -> None:
        self._record(EventKind.BATCH_DOUBLING)
        for job in self._main.jobs:
            job.stop()
            job.start(self._plan.recipe(Branch.MAIN, self._lr, DOUBLED_BATCH_TOKENS))
        self._lab.atoll("resume", self._main.url, "--new-recipe", "--yes")

    def _roll_back(self) -> list[Step]:
        """Return to an earlier checkpoint of the present recipe, and return the steps that this undoes."""
        main = self._main
        self._record(EventKind.ROLLBACK)
        self._lab.atoll("pause", main.url)
        main.export()
        *older, newest = main.checkpoints()
        same_recipe = [checkpoint for checkpoint in older if checkpoint.plan.stage == newest.plan.stage]
        target = min(same_recipe, key=lambda checkpoint: abs(checkpoint.progress - ROLLBACK_TARGET))
        self._lab.atoll("rollback", main.url, "--to", target.slot)
        main.export()
        undone = [step for step in main.steps() if step.time_s > target.time_s]
        self._lab.atoll("resume", main.url)
        return undone

    def _fork(self) -> float:
        """Start the cooldown beside the main branch, and return the Unix time of the checkpoint that they share."""
        self._record(EventKind.FORK)
        shared = self._main.checkpoints()[-1]
        self._lab.atoll("fork", self._main.url, self._cooldown.url, "--at", shared.slot)
        self._cooldown.killed_sessions += self._main.killed_sessions
        self._cooldown.export()
        self._main.models.append(self._cooldown.models[0]._replace(branch=Branch.MAIN))
        self._cooldown.start(self._plan.recipe(Branch.COOLDOWN, self._lr, DOUBLED_BATCH_TOKENS))
        self._lab.atoll("resume", self._cooldown.url, "--new-recipe", "--yes")
        return shared.time_s

    # ------------------------------------------------------------ meanwhile

    def _train_to(self, position: float) -> None:
        self._train_until(lambda: self._main.tokens >= position * self._plan.tokens)

    def _train_through_outage(self, outage: EventKind) -> None:
        self._record(outage)
        end_s = time.monotonic() + self._plan.outage_s
        self._train_until(lambda: time.monotonic() >= end_s)

    def _train_until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            time.sleep(POLL_S)
            for run in self._runs:
                run.poll(export_every_tokens=self._plan.tokens / self._plan.curve_points)
            if self._is_preemption_due():
                self._preempt_next()
            if time.monotonic() > max(run.moved_at_s for run in self._runs) + STANDSTILL_S:
                raise RunError(f"nothing was merged for {STANDSTILL_S:g} s; see the logs in {self._lab.folder}")

    def _preemptions(self) -> list[Event]:
        return [event for event in self._events if event.kind in PREEMPTIONS]

    def _is_preemption_due(self) -> bool:
        last_s = max((event.elapsed_s for event in self._preemptions()), default=0)
        if self._elapsed_s() < last_s + self._plan.preempt_every_s:
            return False
        is_near_the_end = self._main.tokens >= PREEMPTIONS_END * self._plan.tokens
        return not is_near_the_end and all(job.is_training for job in self._main.jobs)

    def _preempt_next(self) -> None:
        """Preempt the main branch's sites in turn, so that each meets every kind of preemption."""
        turn, site = divmod(len(self._preemptions()), len(self._main.jobs))
        kind = PREEMPTIONS[(turn + site) % len(PREEMPTIONS)]
        self._record(kind)
        self._main.preempt(site, kind, self._plan.replacement_s)

    # ------------------------------------------------------------ records

    def _elapsed_s(self) -> int:
        return round(time.monotonic() - self._began_s)

    def _record(self, kind: EventKind) -> None:
        event = Event(kind, self._elapsed_s(), self._main.tokens)
        self._events.append(event)
        print(f"{event.elapsed_s:6} s {event.tokens / self._plan.tokens:4.0%}  {kind}", flush=True)

    def _count(self, undone: list[Step], forked_at_s: float) -> dict[Branch, BranchCounts]:
        undone_times_s = {step.time_s for step in undone}
        main = [step for step in self._main.steps() if step.time_s not in undone_times_s]
        cooldown = [step for step in main if step.time_s <= forked_at_s] + self._cooldown.steps()
        counts = {}
        for run, steps in zip(self._runs, (main, cooldown), strict=True):
            recipe = self._plan.recipe(run.branch, self._lr, DOUBLED_BATCH_TOKENS)
            counts[run.branch] = BranchCounts(
                recipe_tokens=recipe.steps * recipe.batch_tokens,
                trained_tokens=run.summary()["recipe"]["trained_tokens"],
                computed_tokens=sum(step.tokens for step in steps),
                killed_tokens=run.killed_tokens(),
                repeats=count_repeats(steps),
            )
        return counts
