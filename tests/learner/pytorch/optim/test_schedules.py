"""A followed scheduler has the rates of the unchanged script at the same share of its length."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as lr

from atoll.errors import ConfigError, WasteError
from atoll.learner.exchange.driver import BoundaryStatus
from atoll.learner.pytorch.optim.schedules import Schedules
from atoll.protocol.config import Length
from atoll.protocol.messages import SessionId

EPOCHS = 6
BATCHES = 20
STEPS = EPOCHS * BATCHES
BY_STEP: dict[str, Callable[[Any], Any]] = {
    "one cycle": lambda o: lr.OneCycleLR(o, 1.0, total_steps=STEPS),
    "cosine": lambda o: lr.CosineAnnealingLR(o, STEPS),
    "short cosine": lambda o: lr.CosineAnnealingLR(o, BATCHES),
    "lambda": lambda o: lr.LambdaLR(o, lambda step: 1 - step / STEPS),
    "cyclic": lambda o: lr.CyclicLR(o, 0.1, 1.0, 25),
    "warm-up": lambda o: lr.SequentialLR(o, [lr.LinearLR(o, 0.1, 1, 10), lr.CosineAnnealingLR(o, STEPS - 10)], [10]),
}
BY_EPOCH: dict[str, Callable[[Any], Any]] = {
    "step": lambda o: lr.StepLR(o, 2, 0.1),
    "milestones": lambda o: lr.MultiStepLR(o, [1, 4]),
    "cosine by epoch": lambda o: lr.CosineAnnealingLR(o, EPOCHS),
    "chained": lambda o: lr.ChainedScheduler([lr.ConstantLR(o, 0.5, 2), lr.ExponentialLR(o, 0.9)]),
}
FRACTIONAL = {"restarts": lambda o: lr.CosineAnnealingWarmRestarts(o, 2)}
SCHEDULERS = BY_STEP | BY_EPOCH | FRACTIONAL


class Script:
    """The textbook loop. With `follow`, the run decides which steps it makes."""

    def __init__(
        self, kind: str, length: Length | None = None, run: Length | None = None, at: int = 0, **options: Any
    ) -> None:
        self.kind = kind
        self.at = at
        self.optimizer = torch.optim.Adam([torch.zeros(1)], lr=1.0)
        self.scheduler = SCHEDULERS[kind](self.optimizer)
        self.data = SimpleNamespace(between_epochs=False, batch_count=1, batches_per_pass=BATCHES)
        self.schedules = None
        if length is not None:
            self.schedules = Schedules(
                [self.optimizer], length, self.data, lambda: self.status(run or length), **options
            )
            self.schedules.follow(self.scheduler, None)

    def status(self, length: Length) -> BoundaryStatus:
        return BoundaryStatus(SessionId("a", 1), 0, min(1, self.at / STEPS), self.at / BATCHES, length)

    def rate(self) -> tuple[float, float]:
        return float(self.optimizer.param_groups[0]["lr"]), self.optimizer.param_groups[0]["betas"][0]

    def step(self, stride: int = 1) -> tuple[float, float]:
        used = []
        epoch = self.at // BATCHES
        with self.optimizer.register_step_pre_hook(lambda *_: used.append(self.rate())):
            self.optimizer.step()
        self.at += stride
        if self.kind not in BY_EPOCH:
            self.scheduler.step(*[self.at / BATCHES] * (self.kind in FRACTIONAL))
        if self.schedules is not None:
            self.schedules.after_step()
        if self.kind in BY_EPOCH and self.at // BATCHES != epoch:
            self.data.between_epochs = True
            self.scheduler.step()
            self.data.between_epochs = False
        return used[0]


def alone(kind: str) -> list[Any]:
    script = Script(kind)
    return [pytest.approx(script.step(), abs=1e-5) for _ in range(STEPS)]


@pytest.mark.parametrize("run", [None, Length(tokens=10**6)])
@pytest.mark.parametrize(("at", "stride"), [(0, 1), (0, 3), (70, 2)])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_scheduler__follows_the_run(kind: str, at: int, stride: int, run: Length | None) -> None:
    script = Script(kind, Length(epochs=EPOCHS), run, at)
    expected = alone(kind)[at::stride]
    rates = [script.step(stride) for _ in expected]
    assert rates[2:] == expected[2:]
    assert not at or all(rate[0] == 0 or rate == right for rate, right in zip(rates[:2], expected, strict=False))


@pytest.mark.parametrize("length", [Length(), Length(steps=STEPS)])
@pytest.mark.parametrize("kind", ["one cycle", "cosine"])
def test_scheduler__spans_a_longer_run__and_never_passes_its_end(kind: str, length: Length) -> None:
    script = Script(kind, length, Length(steps=10 * STEPS))
    rates = [script.step() for _ in range(2 * STEPS)]
    assert rates[2:STEPS] == alone(kind)[2:]
    assert len(set(rates[STEPS - 1 :])) == 1


@pytest.mark.parametrize("kind", SCHEDULERS)
def test_scheduler__goes_back_with_the_run__and_ignores_old_checkpoints(kind: str) -> None:
    script = Script(kind, Length(epochs=EPOCHS))
    file = io.BytesIO()
    for _ in range(10):
        script.step(10)
    torch.save([script.optimizer.state_dict(), script.scheduler.state_dict()], file)
    script.step(-70)
    assert script.rate() == alone(kind)[30]
    for part, state in zip((script.optimizer, script.scheduler), torch.load(io.BytesIO(file.getvalue())), strict=True):
        part.load_state_dict(state)
    script.step(15)
    assert script.rate() == alone(kind)[45]


def test_scheduler__can_still_be_pickled() -> None:
    copy = pickle.loads(pickle.dumps(Script("step", Length(epochs=EPOCHS)).scheduler))
    assert (type(copy), copy.step_size) == (lr.StepLR, 2)


def test_scheduler__that_steps_every_ten_steps() -> None:
    script = Script("step", Length(steps=STEPS))
    for step in range(1, 25):
        script.at += 2.5
        script.schedules.after_step()
        if step % 10 == 0:
            script.scheduler.step()
    assert script.scheduler.last_epoch == 6


def test_scheduler__that_starts_after_a_declared_warm_up() -> None:
    script = Script("cosine", Length(steps=STEPS + 10), own_schedule=True)
    for step in range(STEPS):
        script.optimizer.param_groups[0]["lr"] *= 1 + (step < 10) / 100
        if step >= 10:
            script.scheduler.step()
        script.at += 1
        script.schedules.after_step()
    assert script.scheduler.last_epoch == STEPS - 1


@pytest.mark.parametrize("with_scheduler", [False, True])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_scheduler__restored_before_join__still_follows_the_run(kind: str, with_scheduler: bool, caplog) -> None:
    earlier = Script(kind)
    script = Script(kind, at=30)
    earlier.optimizer.param_groups[0]["params"][0].grad = torch.ones(1)
    for _ in range(100):
        earlier.step()
    script.optimizer.load_state_dict(earlier.optimizer.state_dict())
    if with_scheduler:
        script.scheduler.load_state_dict(earlier.scheduler.state_dict())
    length = Length(epochs=EPOCHS)
    script.schedules = Schedules([script.optimizer], length, script.data, lambda: script.status(length))
    script.schedules.follow(script.scheduler, None)
    assert [script.step() for _ in range(40)][2:] == alone(kind)[32:70]
    assert not caplog.messages


def test_scheduler__of_unknown_length__asks_for_it() -> None:
    script = Script("lambda", Length(tokens=1000))
    script.step()
    with pytest.raises(ConfigError, match=r"make 1,000 tokens; call learner\.follow\(scheduler, total=N\)"):
        script.step()
    script.schedules.follow(script.scheduler, STEPS)
    assert script.rate() == alone("lambda")[2]


def test_what_cannot_follow() -> None:
    script = Script("step")
    schedules = Schedules([script.optimizer], Length(), script.data, lambda: script.status(Length(steps=9)))
    with pytest.raises(ConfigError, match=r"scheduler=Adam is not from torch\.optim\.lr_scheduler"):
        schedules.follow(script.optimizer, None)
    with pytest.raises(ConfigError, match="total=0 must be"):
        schedules.follow(script.scheduler, 0)
    schedules.follow(plateau := lr.ReduceLROnPlateau(script.optimizer, patience=0), None)
    for loss in (1, 2):
        plateau.step(loss)
    assert script.rate()[0] == 0.1


def schedules_of(*optimizers: Any, **options: Any) -> Schedules:
    script = Script("step")
    return Schedules(optimizers, Length(steps=STEPS), script.data, lambda: script.status(Length(steps=9)), **options)


def sgd(rate: Any = 1.0) -> torch.optim.SGD:
    return torch.optim.SGD([torch.zeros(1)], lr=rate)


@pytest.mark.parametrize("steps_before", [0, 5])
@pytest.mark.parametrize("attribute", [None, "optimizer", "base_optimizer"])
def test_a_scheduler_that_does_not_follow__stops_the_site(attribute: str | None, steps_before: int) -> None:
    optimizer = sgd()
    schedules = schedules_of(optimizer if attribute is None else SimpleNamespace(**{attribute: optimizer}))
    for _ in range(steps_before):
        schedules.after_step()
    scheduler = lr.StepLR(optimizer, 1000)
    with pytest.raises(WasteError, match=r"scheduler of SGD does not follow the run; pass it to atoll\.join as sched"):
        schedules.after_step()
    schedules.follow(scheduler, None)
    schedules.after_step()


def test_each_optimizer__needs_its_scheduler_followed__unless_the_script_declares_its_own() -> None:
    first, second = sgd(), sgd()
    _unfollowed = lr.LambdaLR(second, lambda _: 1.0)
    schedules = schedules_of(first, second)
    schedules.follow(lr.StepLR(first, 9), None)
    with pytest.raises(WasteError, match=r"own_schedule=True"):
        schedules.after_step()
    schedules_of(first, second, own_schedule=True).after_step()


def test_a_scheduler_that_the_script_has_dropped__stops_nothing__and_hides_no_later_one() -> None:
    schedules = schedules_of(optimizer := sgd())
    lr.StepLR(optimizer, 9)
    schedules.after_step()
    _later = lr.StepLR(optimizer, 9)
    with pytest.raises(WasteError, match="does not follow the run"):
        schedules.after_step()


def test_the_scheduler_of_a_deepspeed_engine__must_follow_too() -> None:
    scheduler = type("WarmupLR", (), {"__module__": "deepspeed.runtime.lr_schedules", "optimizer": sgd()})()
    with pytest.raises(WasteError, match="does not follow the run"):
        schedules_of(scheduler.optimizer, model=SimpleNamespace(lr_scheduler=scheduler)).after_step()


@pytest.mark.parametrize("rate", [1.0, torch.tensor(1.0)])
def test_a_second_scheduler__beside_a_followed_one__stops_the_site(rate: Any) -> None:
    schedules = schedules_of(optimizer := sgd(rate))
    schedules.follow(lr.StepLR(optimizer, 9), STEPS)
    second = lr.ExponentialLR(optimizer, 0.5)
    schedules.after_step()
    optimizer.step()
    second.step()
    with pytest.raises(WasteError, match=r"besides the followed scheduler changed the learning rate from 1\.0 to 0\.5"):
        schedules.after_step()


@pytest.mark.parametrize("has_warm_up", [False, True])
def test_a_plateau_scheduler__stays_local__without_being_passed(has_warm_up: bool) -> None:
    schedules = schedules_of(optimizer := sgd())
    if has_warm_up:
        schedules.follow(lr.ConstantLR(optimizer, 1.0), STEPS)
    plateau = lr.ReduceLROnPlateau(optimizer, patience=0)
    for loss in (1, 2):
        plateau.step(loss)
        schedules.after_step()
    assert optimizer.param_groups[0]["lr"] == 0.1


def test_a_checkpoint_that_is_loaded_between_steps__is_no_other_schedule() -> None:
    script = Script("restarts", Length(epochs=EPOCHS))
    for _ in range(5):
        script.step()
    script.optimizer.load_state_dict(script.optimizer.state_dict())
    script.step()
