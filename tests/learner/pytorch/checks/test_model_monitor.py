"""Checks of the model between steps, and updates that are applied completely or not at all."""

from __future__ import annotations

import contextlib
import logging
import signal
import threading
from collections.abc import Iterator

import pytest
import torch
from torch import nn

from atoll.errors import OptimizerError, RunError, WasteError
from atoll.learner.join import dtypes_of_layers
from atoll.learner.process.signals import DeferredInterrupt
from atoll.learner.pytorch.checks.model_monitor import CHECK_EVERY_STEPS, ModelMonitor
from atoll.learner.pytorch.checks.undone_updates import UPDATES_UNDONE_MAX
from atoll.learner.pytorch.names import specs_of
from atoll.tensors.layout import make_layout


def attached(model: nn.Module, *optimizers: torch.optim.Optimizer) -> ModelMonitor:
    return ModelMonitor(model, make_layout(specs_of(model), 1), optimizers)


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


def test_frozen_later__is_said_once__and_unfrozen_is_no_news_until_it_trains(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2))
    watch = attached(model)
    watch.after_step(0)
    assert not said(caplog)
    model[0].requires_grad_(True)
    model[1].bias.requires_grad_(False)
    for step in range(3 * CHECK_EVERY_STEPS):
        watch.after_step(step)
    [frozen] = said(caplog)
    assert "'1.bias' was frozen after atoll.join" in frozen


def test_discriminator_that_is_frozen_for_the_generators_turn__is_no_news(caplog: pytest.LogCaptureFixture) -> None:
    watch = attached(model := nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)))
    optimizer = torch.optim.SGD(model[1].parameters())
    for step in range(3 * CHECK_EVERY_STEPS):
        model[1].requires_grad_(True)
        optimizer.step()
        model[1].requires_grad_(False)
        watch.after_step(step)
    assert not said(caplog)


class Masters:
    """Like DeepSpeed's ZeRO: it shows the model's parameters, and steps copies of them."""

    def __init__(self, model: nn.Module) -> None:
        self.param_groups = [{"params": list(model.parameters())}]
        self.inner = torch.optim.SGD([each.detach().clone() for each in model.parameters()])
        self.step = self.inner.step


def watch_steps(model: nn.Module, given: list, stepping: list) -> None:
    watch = ModelMonitor(model, make_layout(specs_of(model), 1), given)
    try:
        for step in range(2 * CHECK_EVERY_STEPS):
            for optimizer in stepping:
                optimizer.step()
            watch.after_step(step)
    finally:
        watch.close()


@pytest.mark.parametrize("how", ["master weights", "assigned state", "new layer", "flattened groups"])
def test_an_optimizer_that_steps_other_tensors__is_an_error(how: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    optimizer = Masters(model) if how == "master weights" else torch.optim.SGD(model.parameters())
    if how == "assigned state":
        model.load_state_dict({name: each.clone() for name, each in model.state_dict().items()}, assign=True)
    elif how == "new layer":
        model[1] = nn.Linear(2, 2)
    elif how == "flattened groups":
        optimizer.param_groups[0]["params"] = [torch.zeros(12)]
    with pytest.raises(OptimizerError, match="updates tensors other than the model's"):
        watch_steps(model, [optimizer], [optimizer])


@pytest.mark.parametrize("how", ["new optimizer", "another model", "added tensor", "resting optimizer"])
def test_an_optimizer_that_only_looks_suspicious__is_no_error(how: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    given = [torch.optim.SGD(layer.parameters()) for layer in model]
    if how == "new optimizer":
        model[1] = nn.Linear(2, 2)
        stepping = [torch.optim.SGD(model.parameters())]
    elif how == "another model":
        stepping = [torch.optim.SGD(nn.Linear(2, 2).parameters())]
    else:
        given[0].add_param_group({"params": [torch.zeros(1)]})
        stepping = given if how == "added tensor" else given[:1]
    watch_steps(model, given, stepping)


def test_embeddings_in_bf16__get_no_warning__and_hide_no_later_cast(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(nn.Embedding(4, 2).bfloat16(), nn.Linear(2, 2), nn.Linear(2, 4, bias=False))
    model[2].weight = model[0].weight
    assert dtypes_of_layers(specs_of(model)) == {"float32"}
    watch = attached(model)
    watch.after_step(CHECK_EVERY_STEPS)
    assert not said(caplog)
    model.bfloat16()
    watch.after_step(2 * CHECK_EVERY_STEPS)
    assert "parameters are in bfloat16" in said(caplog)[0]


def test_cast_to_bf16_after_join__is_said_once(caplog: pytest.LogCaptureFixture) -> None:
    watch = attached(model := nn.Linear(2, 2))
    model.to(torch.bfloat16)
    for step in range(3 * CHECK_EVERY_STEPS):
        watch.after_step(step)
    [warning] = said(caplog)
    assert "parameters are in bfloat16" in warning


def test_queue__stays_local__and_buffers_can_be_chosen_by_name() -> None:
    model = nn.Sequential(nn.BatchNorm1d(2, affine=False))
    model.register_buffer("queue", torch.ones(4, 2))
    assert [spec.name for spec in specs_of(model)] == ["0.num_batches_tracked", "0.running_mean", "0.running_var"]
    assert [spec.name for spec in specs_of(model, ("queue", "*_var"))] == ["0.running_var", "queue"]


def test_tied_parameters__are_no_news(caplog: pytest.LogCaptureFixture) -> None:
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False))
    model[1].weight = model[0].weight
    attached(model).after_step(0)
    assert not said(caplog)


def untie(model: nn.Sequential) -> None:
    model[1].weight = nn.Parameter(model[0].weight.detach().clone())


def tie(model: nn.Sequential) -> None:
    model[2].weight = model[0].weight


def add(model: nn.Sequential) -> None:
    model.register_parameter("extra", nn.Parameter(torch.ones(3)))


def add_module(model: nn.Sequential) -> None:
    model.add_module("3", nn.Linear(2, 2, bias=False))


@pytest.mark.parametrize(("change", "words"), [
    (untie, "'1.weight' was tied to another parameter"),
    (tie, "'0.weight', '2.weight' became one parameter"),
])  # fmt: skip
def test_changes_of_structure_after_join__stop_the_site(change, words, caplog) -> None:
    model = nn.Sequential(*(nn.Linear(2, 2, bias=False) for _ in range(3)))
    model[1].weight = model[0].weight
    watch = attached(model)
    watch.after_step(0)
    assert not said(caplog)
    change(model)
    with pytest.raises(WasteError, match=words):
        watch.after_step(CHECK_EVERY_STEPS)


@pytest.mark.parametrize("make", [
    lambda p: torch.optim.SGD(p, lr=0.1),
    lambda p: torch.optim.SGD(p, lr=1.0, momentum=0.9),
    lambda p: torch.optim.AdamW(p, lr=0.05),
], ids=["sgd", "momentum", "adamw"])  # fmt: skip
@pytest.mark.parametrize("size", [0.0, 1e-4, 0.1, 3.0])
def test_optimizers_that_step_the_model_s_own_weights__raise_no_alarm(make, size, caplog) -> None:
    torch.manual_seed(0)
    model = nn.Linear(16, 16)
    watch = attached(model)
    optimizer = make(model.parameters())

    def apply() -> None:
        with torch.no_grad():
            model.weight.add_(size * torch.randn(16, 16))

    for step in range(40):
        optimizer.zero_grad()
        (model(torch.randn(8, 16)) - 1).square().mean().backward()
        optimizer.step()
        watch.after_step(step)
        watch.updates.before_update(0)
        apply()
        watch.updates.after_update(0)
    assert not said(caplog)


@pytest.mark.parametrize(
    ("dtype", "rounding"),
    [
        (torch.float32, torch.float32),
        (torch.bfloat16, torch.bfloat16),
        (torch.float32, torch.float8_e4m3fn),
        (torch.bfloat16, torch.float8_e5m2),
    ],
)
def test_optimizer_with_weights_of_its_own__stops_the_site(dtype: torch.dtype, rounding: torch.dtype) -> None:
    torch.manual_seed(0)
    model = nn.Linear(16, 16, dtype=dtype)
    optimizer = OwnSGD(model.parameters())
    watch = attached(model, optimizer)
    master = model.weight.detach().float().clone()
    optimizer.state[model.weight]["master"] = master

    def train() -> None:
        for step in range(UPDATES_UNDONE_MAX + 5):
            master.add_(0.001 * torch.randn(16, 16))
            model.weight.data.copy_(master.to(rounding))
            watch.after_step(step)
            watch.updates.before_update(0)
            model.weight.data.add_(0.1 * torch.randn(16, 16))
            watch.updates.after_update(0)

    with pytest.raises(WasteError, match="overwrites merged updates"):
        train()


class OwnSGD(torch.optim.SGD):
    """An optimizer from outside PyTorch, which may keep master weights."""


@pytest.mark.parametrize(
    ("kind", "copy", "stops"),
    [
        (torch.optim.SGD, "in its state", False),
        (torch.optim.AdamW, "in its state", False),
        (torch.optim.SGD, "stepped", True),
        (OwnSGD, "in its state", True),
        (OwnSGD, "none", False),
    ],
)
def test_steps_that_undo_updates__stop_the_site_only_if_the_optimizer_has_weights(
    caplog: pytest.LogCaptureFixture, kind: type[torch.optim.Optimizer], copy: str, stops: bool
) -> None:
    model = nn.Linear(16, 16)
    valley = model.weight.detach().clone()
    optimizer = kind([valley, *model.parameters()] if copy == "stepped" else model.parameters(), lr=0.1)
    if copy == "in its state":
        optimizer.state[model.weight]["copy"] = valley
    watch = attached(model, optimizer)
    with pytest.raises(WasteError) if stops else contextlib.nullcontext():
        for step in range(UPDATES_UNDONE_MAX + 5):
            optimizer.step()
            model.weight.data.copy_(valley)
            watch.after_step(step)
            watch.updates.before_update(0)
            model.weight.data.add_(0.1)
            watch.updates.after_update(0)
    assert not said(caplog)


@pytest.fixture
def ctrl_c() -> Iterator[None]:
    """A shell starts what runs in the background with SIGINT ignored, and Python leaves it so."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c__in_the_middle_of_a_step__comes_at_its_end() -> None:
    whole = DeferredInterrupt()
    done = []

    def step() -> None:
        with whole:
            signal.raise_signal(signal.SIGINT)
            for _ in range(1000):
                done.append(1)
            assert whole.noted

    with pytest.raises(KeyboardInterrupt):
        step()
    assert len(done) == 1000
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    with whole:
        assert not whole.noted


def test_two_threads__the_second_is_refused() -> None:
    whole = DeferredInterrupt()
    errors = []

    def other() -> None:
        try:
            with whole:
                pass
        except RunError as error:
            errors.append(error)

    with whole:
        thread = threading.Thread(target=other)
        thread.start()
        thread.join()
    assert "another thread" in str(errors[0])
    with whole:
        pass


@pytest.mark.parametrize("change", [add, add_module, nn.Module.requires_grad_])
def test_training_a_parameter_that_the_run_lacks__is_an_error(change) -> None:
    watch = attached(model := nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2)))
    change(model)
    torch.optim.SGD(model.parameters()).step()
    with pytest.raises(OptimizerError, match="was unfrozen or added during training"):
        watch.after_step(0)
