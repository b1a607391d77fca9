"""Trains one model on a fleet of machines, in virtual time.

`decoupled` runs the real state machines with real tensors (simulator.world), and costs little more than its
steps. `data_parallel` is the baseline without Atoll; with one machine, it is that machine by itself.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import nn

from atoll.learner.pytorch.names import specs_of
from atoll.learner.pytorch.optim.decay import DecayReader
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters, has_muon, is_scalable
from atoll.method.batch_share import SiteBatch
from atoll.method.inner_lr import warmup_factor
from atoll.method.translation import Translation
from atoll.method.weight_decay import StepDecay
from atoll.monitor.view.spikes import LossSpikes
from atoll.plan.site_changes import site_changes
from atoll.protocol.config import INTERVAL, Length, Method, settings_of
from atoll.protocol.declared_recipe import BatchChoice, DeclaredRecipe
from atoll.protocol.messages import Announce, SessionId
from atoll.protocol.recipe import TINY_LR, Recipe
from atoll.storage.tape.records import FleetLine, QuorumLine, SessionEndLine, SimilarityLine, SlotLine
from atoll.syncer.first_join import NewRun, decide_run
from atoll.tensors.bits import PLAIN
from benchmarks.conditions import Condition, mean_delay, missed_share
from benchmarks.speedup.faults import Fault
from benchmarks.speedup.tasks import Batch, Task
from simulator.specs import MS, LearnerSpec, S
from simulator.world import Unchecked, World
from tests.support.reference.tensor_models import ModelBody, TensorMerger, parameters_by_name

STEP_NS = 100 * MS
"""Step time of a machine of speed 1, without a condition."""
LIMIT_STEPS = 36_000
JITTER = 0.02
"""Largest relative deviation of a machine's step times."""
CURVE_POINTS = 16
DOWN_STEPS = 12
OUTAGE_AT = 0.1
"""Share of the run after which an outage begins."""
DAYS = 2
"""Number of day-night cycles in a run. Each day lasts for half of a cycle's tokens."""
POSITIONS_PER_STEP = 20
"""Size of the leased data set, per step of a trial. A site reads four, so up to five sites need one epoch."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A machine, relative to the strongest one."""

    speed: float = 1.0
    """Steps per unit of time."""
    batch: float = 1.0
    joins_at: int = 0
    """Time of its start, in steps of a machine of speed 1."""
    leaves_at: int = 0
    """Time at which it gets SIGTERM, in the same unit; 0: it stays."""
    borrowed: bool = False
    """Whether it takes part only by day. Needs a length in batches."""
    site: int | None = None
    """The site, 0 or 1, whose private data it has; None: all data is shared."""
    elastic: bool = False
    """Whether it takes the share that the syncer gives it. `batch` is then the batch for which `speed` holds."""
    fault: str = ""
    """One of faults.FAULTS."""


@dataclass(frozen=True, kw_only=True)
class Trial:
    """A fleet that trains for as long as a machine of speed 1 needs for `steps`."""

    machines: tuple[Machine, ...]
    steps: int
    batches: int = 0
    """If above 0, a fleet with Atoll trains on this many batches instead."""
    by_epochs: bool = False
    """Whether the fleet divides the batches of `steps`, as one epoch."""
    accumulation: int = 1
    """Number of parts in which the recipe computes a batch."""
    seed: int = 0
    lr: float = 1e-3
    """Peak learning rate of the inner optimizer."""
    decay_factor: float = 1.0
    """Factor on the recipe's weight decay."""
    kills: int = 0
    """Times that a random learner is killed. It returns DOWN_STEPS later, with a fresh optimizer."""
    outage_rounds: int = 0
    """Length of one period in which nothing is merged, because the syncer's store is full."""
    counts_repeats: bool = False
    """Whether the machines also lease positions in a data set, to count repeats. Their samples stay random."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The owner's options that differ from the defaults."""
    condition: Condition | None = None
    """The timing of copies, links and merges. None makes them instant."""

    @property
    def step_ns(self) -> int:
        """Step time of a machine of speed 1."""
        return STEP_NS if self.condition is None else self.condition.step_ns


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result of a trial."""

    loss: float
    """Held-out loss of the final model, in nats."""
    accuracies: list[float]
    """Held-out accuracy on each site's classes, for private data."""
    tokens: int
    """Tokens that all machines computed."""
    time: float
    """Time until the last merge, in steps of a machine of speed 1."""
    curve: list[float]
    """Training loss of the first machine, averaged over equal parts of its steps."""
    bits: list[float] = field(default_factory=list)
    """Coded bits per parameter: of the last machine's uploads, and of quantized updates (0: there were none)."""
    steps: int = 0
    """Steps of all learners together."""
    rounds: float = 0.0
    """Times that the whole model was merged, which measures the traffic."""
    other_loss: float | None = None
    """Loss on data of another kind, if the task has some."""
    named: dict[str, float] = field(default_factory=dict)
    """Round in which the syncer first reported a fault, by learner."""
    excluded: list[str] = field(default_factory=list)
    """Learners that were ever excluded."""
    delay_steps: float | None = None
    """Mean steps from a capture to its update, under a condition."""
    missed: float | None = None
    """Share of the uploads that have missed their slot, under a condition."""
    spikes: list[int] | None = None
    """The steps at which the status would report a spike, for all machines. None: they were not counted."""
    repeats: float | None = None
    """Share of the rows that any machine had read before, if they were counted."""


class RowCounter(Unchecked):
    """Counts how often the training loops receive each position in the data."""

    def __init__(self, world: object = None) -> None:
        self.times = Counter[int]()

    def received_rows(self, learner: object, positions: Sequence[int]) -> None:
        self.times.update(positions)


class TrialWorld(World):
    checkers_type = RowCounter


class Trainee:
    """A model with its optimizer."""

    def __init__(self, trial: Trial, task: Task) -> None:
        self.model = task.build(trial.seed)
        self.optimizer = task.optimizer(self.model, trial.lr)
        for group in self.optimizer.param_groups:
            group["weight_decay"] *= trial.decay_factor
        self._lr = trial.lr
        self._task = task
        self.losses: list[float] = []

    def train(self, progress: float, batch: Batch) -> None:
        """Train one step at `progress` of the schedule. Raises DivergedError if the loss is not finite."""
        self._task.schedule(self.optimizer, self._lr, progress)
        self.losses.append(self._task.step(self.model, self.optimizer, batch))

    def spikes(self) -> list[int]:
        """Return the steps at which the status would report a spike, if each step had its own report."""
        found = LossSpikes()
        for step, loss in enumerate(self.losses):
            found.add_loss("", loss, now_ns=step, slot=step)
        return [spike.start_ns for spike in found.spikes]


class Reader:
    """Draws random rows for one session of a machine. The order is the same in all fleets, so that seeds are paired."""

    def __init__(self, trial: Trial, task: Task, index: int, restarts: int = 0) -> None:
        self._task = task
        self._row_ids = task.row_ids(trial.machines[index].site)
        self._random = np.random.default_rng([trial.seed, index, restarts])

    def draw(self, rows: int) -> Batch:
        """Return the next rows."""
        return self._task.batch(
            np.array([self._row_ids[i] for i in self._random.integers(0, len(self._row_ids), rows)])
        )


class TraineeBody(ModelBody):
    """A simulated learner that trains a real model. After a restart, its optimizer is new."""

    def __init__(self, trial: Trial, task: Task, world: World, session: SessionId) -> None:
        index = int(session.name[1:])
        self._fault = Fault(trial.machines[index].fault, trial.seed)
        self.trainee = Trainee(replace(trial, lr=trial.lr * self._fault.lr_factor), task)
        super().__init__(self.trainee.model, world.layout, world.config.payload)
        restarts = sum(earlier.session.name == session.name for earlier in world.sessions)
        self._reader = Reader(trial, task, index, restarts)
        self._world = world
        self._session = session
        self._row_tokens = task.row_tokens
        self._progress = self._progress_at_join = 0.0
        self._hyperparameters = Hyperparameters([self.trainee.optimizer])
        self._decay = DecayReader([self.trainee.optimizer], parameters_by_name(self.model).items())
        self.trainee.optimizer.register_step_pre_hook(
            lambda *_: self._fault.spoil_gradients(self.model, self._progress)
        )

    def step(self, tokens: int) -> StepDecay:
        core = next(learner.machine for learner in self._world.sessions if learner.session == self._session)
        self._progress = core.progress
        steps = len(self.trainee.losses)
        if not steps and not self._world.config.keep_recipe:
            self._progress_at_join = core.progress
        batch = self._fault.batch(*self._reader.draw(tokens // self._row_tokens))
        translation = Translation(
            core.run_progress.batch_ratio, keeps_adam_rate=bool(self._world.config.keeps_adam_rate)
        )
        warmup = warmup_factor(steps, self._progress_at_join)
        self._hyperparameters.follow(core.run_progress.lr_factor * translation.lr_factor, warmup, translation)
        self.trainee.train(core.progress, batch)
        return self._decay.take(self._hyperparameters.step_decay_factor)

    def capture(self, announce: Announce) -> torch.Tensor:
        return self._fault.upload(super().capture(announce))


def decoupled(trial: Trial, task: Task) -> Outcome:
    """Train with Atoll."""
    run = first_join(trial, task)
    merger = functools.cache(lambda world: TensorMerger(run.config, run.layout))
    bodies: dict[SessionId, TraineeBody] = {}
    specs = {_spec(trial, index, machine, task, run): machine for index, machine in enumerate(trial.machines)}
    world = TrialWorld(
        seed=trial.seed,
        learners=[spec for spec, machine in specs.items() if not machine.borrowed],
        new_run=run,
        dataset_rows=POSITIONS_PER_STEP * trial.steps if trial.counts_repeats else 0,
        make_body=lambda world, session: bodies.setdefault(session, TraineeBody(trial, task, world, session)),
        make_merger=merger,
        merge_ns=2 * MS if trial.condition is None else trial.condition.fragment_merge_ns(run.layout),
    )
    _schedule_kills(world, trial)
    _schedule_departures(world, trial)
    _schedule_outage(world, trial)
    if borrowed := [spec for spec, machine in specs.items() if machine.borrowed]:
        _follow_days(world, trial, borrowed, lent=False)
    world.run(limit_s=LIMIT_STEPS * trial.step_ns / S)
    finished = next(
        learner.session
        for learner in world.sessions
        if learner.machine.ended is not None and learner.machine.ended.has_final_model
    )
    tokens = sum(line.tokens for line in world.records(SessionEndLine))
    time = world.records(SlotLine)[-1].now_ns / trial.step_ns
    outcome = _outcome(trial, task, bodies[finished].model, bodies[min(bodies)].trainee.losses, tokens, time)
    outcome = replace(outcome, spikes=sorted(step for body in bodies.values() for step in body.trainee.spikes()))
    steps = sum(line.steps for line in world.records(SessionEndLine))
    bits = [bodies[max(bodies)].wire.bits, merger(world).wire.bits]
    excluded = sorted({name for line in world.records(FleetLine) for name in line.excluded})
    rounds = round(len(world.records(SlotLine)) / world.config.fragments, 1)
    if trial.condition is not None:
        tape = world.syncer.tape
        outcome = replace(outcome, delay_steps=round(mean_delay(tape).steps, 1), missed=round(missed_share(tape), 3))
    if trial.counts_repeats:
        times = world.checkers.times
        outcome = replace(outcome, repeats=round(1 - len(times) / times.total(), 4))
    return replace(outcome, rounds=rounds, bits=bits, steps=steps, named=_first_fault_rounds(world), excluded=excluded)


def _schedule_kills(world: World, trial: Trial) -> None:
    random = np.random.default_rng(trial.seed)

    def kill() -> None:
        alive = [name for name, agent in world.agents.items() if agent.alive]
        world.crash(alive[random.integers(len(alive))], back_after_ns=DOWN_STEPS * trial.step_ns)

    for _ in range(trial.kills):
        world.at(int(random.integers(INTERVAL, trial.steps - INTERVAL)) * trial.step_ns, kill)


def _schedule_departures(world: World, trial: Trial) -> None:
    def terminate(name: str) -> None:
        learner = world.agents[name].learner
        assert learner is not None
        learner.terminate()

    for index, machine in enumerate(trial.machines):
        if machine.leaves_at:
            world.at(machine.leaves_at * trial.step_ns, functools.partial(terminate, f"l{index}"))


def _schedule_outage(world: World, trial: Trial) -> None:
    begin = round(OUTAGE_AT * trial.steps)
    if steps := trial.outage_rounds * world.config.interval:
        world.at(begin * trial.step_ns, lambda: setattr(world.syncer.disk, "full", True))
        world.at((begin + steps) * trial.step_ns, lambda: setattr(world.syncer.disk, "full", False))


def first_join(trial: Trial, task: Task) -> NewRun:
    """Return the run that a real syncer begins with the trial's first machine."""
    tokens = trial.batches * task.rows * task.row_tokens
    length = Length(tokens=tokens) if tokens else Length(trial.steps)
    if trial.by_epochs:
        length = Length(epochs=1)
    learners = sum(not (machine.borrowed or machine.joins_at) for machine in trial.machines)
    method = Method(**{name: value for name, value in trial.settings.items() if name in Method.__dataclass_fields__})
    options = settings_of(method, learners=trial.settings.get("learners", learners))
    if trial.condition is not None and trial.condition.bits != PLAIN:
        options["bits"] = trial.condition.bits
    options |= trial.settings
    first = trial.machines[0]
    script = LearnerSpec(name="l0", length=length, script=_script(trial, first, task), private=first.site is not None)
    return decide_run({"run_id": f"sim-{trial.seed}", **options}, script.hello(specs_of(task.build(trial.seed))))


def _script(trial: Trial, machine: Machine, task: Task) -> Recipe:
    """Return the properties that a machine's script states when it joins."""
    optimizers = [Trainee(trial, task).optimizer]
    return Recipe(
        accumulation=trial.accumulation,
        scales_lr=is_scalable(optimizers),
        tiny_steps=trial.lr <= TINY_LR,
        steps_per_epoch=round(trial.steps / machine.batch),
        private=machine.site is not None,
        has_muon=has_muon(optimizers),
    )


def _first_fault_rounds(world: World) -> dict[str, float]:
    """Return the round in which each learner's fault was first reported."""
    named = dict[str, float]()
    slot = 0
    for line in world.syncer.tape:
        if isinstance(line, QuorumLine):
            slot = line.slot
        elif isinstance(line, SimilarityLine) and line.fault:
            named.setdefault(line.session.name, round(slot / world.config.fragments, 1))
    return named


def is_day(progress: float) -> bool:
    """Return whether borrowed machines are free at this progress. A run begins and ends in the middle of a night."""
    return 0.25 <= DAYS * progress % 1 < 0.75


def _follow_days(world: World, trial: Trial, borrowed: Sequence[LearnerSpec], *, lent: bool) -> None:
    """Let the borrowed machines join in the morning and yield in the evening."""
    by_day = is_day(world.syncer.core.slots.progress.done)
    for spec in borrowed if by_day != lent else ():
        if by_day:
            world.join(spec)
        elif learner := world.agents[spec.name].learner:
            learner.terminate(yielding=True)
    world.clock.call_after(trial.step_ns, lambda: _follow_days(world, trial, borrowed, lent=by_day))


def _spec(trial: Trial, index: int, machine: Machine, task: Task, run: NewRun) -> LearnerSpec:
    script = _script(trial, machine, task)
    divisor = site_changes(run.config, run.plan, script.own_batch, run.plan.sites).batch_divisor
    machine = replace(machine, batch=machine.batch / divisor, speed=machine.speed * divisor)
    spec = LearnerSpec(
        name=f"l{index}",
        script=script,
        step_ns=round(trial.step_ns / machine.speed),
        tokens=round(task.rows * machine.batch) * task.row_tokens,
        batches=round(trial.steps / machine.batch) if trial.by_epochs else 0,
        joins_at_ns=machine.joins_at * trial.step_ns,
        jitter=JITTER,
        holds_version_0=True,
        private=machine.site is not None,
    )
    if machine.elastic:
        row = SiteBatch(row_tokens=task.row_tokens, replicas=1, micro_rows=1)
        choice = BatchChoice(row, row, is_elastic=True)
        spec = replace(
            spec, recipe=DeclaredRecipe(run.plan.length.tokens, run.plan.batch_tokens, row.tokens, 0, choice)
        )
    return spec if trial.condition is None else trial.condition.apply_to(spec, run.layout)


def data_parallel(trial: Trial, task: Task) -> Outcome:
    """Train one model on the same tokens with a perfect network. Each machine adds the rows it has time for."""
    trainee = Trainee(trial, task)
    readers = [Reader(trial, task, index) for index in range(len(trial.machines))]
    rows = [round(task.rows * machine.batch * machine.speed) for machine in trial.machines]
    for step in range(trial.steps):
        inputs, targets = zip(*map(Reader.draw, readers, rows, strict=True), strict=True)
        trainee.train(step / trial.steps, (torch.cat(inputs), torch.cat(targets)))
    tokens = trial.steps * sum(rows) * task.row_tokens
    return replace(_outcome(trial, task, trainee.model, trainee.losses, tokens, trial.steps), spikes=trainee.spikes())


def _outcome(trial: Trial, task: Task, model: nn.Module, losses: list[float], tokens: int, time: float) -> Outcome:
    private = trial.machines[0].site is not None
    return Outcome(
        loss=round(task.loss(model), 5),
        accuracies=[round(value, 4) for value in task.accuracies(model)] if private else [],
        other_loss=task.other_loss(model),
        tokens=tokens,
        time=round(time, 1),
        curve=[round(fmean(part), 3) for part in np.array_split(losses, CURVE_POINTS) if len(part)],
    )
