"""A site states the hyperparameters of its config, and never those of its schedule or its checkpoint."""

from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import LinearLR, OneCycleLR

from atoll.learner.arguments import JoinArguments, OptimizerTraits
from atoll.learner.join import prepare_join
from atoll.learner.options import JoinOptions
from atoll.learner.pytorch.optim.state_origin import StateOrigin, write_origin
from atoll.learner.pytorch.optim.stated_values import read_stated_values
from atoll.protocol.hyperparameters import StatedValues, combined, differences
from atoll.tensors.layout import TensorSpec


def optimizer_with(*groups: dict, kind: type = torch.optim.AdamW, **defaults) -> torch.optim.Optimizer:
    return kind([{"params": [torch.nn.Parameter(torch.ones(1))], **group} for group in groups or [{}]], **defaults)


def stated(*optimizers: torch.optim.Optimizer) -> dict:
    """Return the values as they arrive at the syncer."""
    return dict(msgspec.msgpack.decode(msgspec.msgpack.encode(read_stated_values(optimizers)), type=StatedValues))


def train(optimizer: torch.optim.Optimizer) -> None:
    for _ in range(3):
        optimizer.param_groups[0]["params"][0].sum().backward()
        optimizer.step()


def test_values__are_distinct_and_sorted__over_all_optimizers() -> None:
    first = optimizer_with({"lr": 0.5}, {"lr": 0.0}, {"lr": 0.125, "weight_decay": 0})
    values = stated(first, optimizer_with({"lr": torch.tensor(0.1)}, {"lr": 0.5}, kind=torch.optim.SGD))
    assert (values["lr"], values["weight_decay"]) == ((0.1, 0.125, 0.5), (0, 0.01))
    assert (values["optimizer"], values["betas[1]"]) == (("Adam", "Sgd"), (0.999,))


def test_sites_agree__whatever_their_kernels_and_their_groups() -> None:
    usual = optimizer_with({}, {"weight_decay": 0})
    other = optimizer_with({"weight_decay": 0}, {"step": 7, "is_expert_parallel": True}, {}, foreach=True)
    other.add_param_group({"params": [], "lr": 5.0})
    assert stated(usual) == stated(other)


def test_any_value_in_a_group__fits_the_wire() -> None:
    odd = {"a_lr": float("inf"), "b_lr": np.float32(0.5), "c_lr": torch.tensor(1j), "d_lr": print, "x" * 99 + "_lr": -1}
    values = stated(optimizer_with({**odd, "ns_coefficients": tuple(range(99))}, *({"lr": n} for n in range(99))))
    assert values["b_lr"] == (0.5,)
    assert values["lr"][-1] == 98


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_a_schedule__changes_no_value(kind: type) -> None:
    def stated_at(step: int) -> dict:
        warming_up, cycling = optimizer_with(kind=kind, lr=0.5), optimizer_with(kind=kind)
        for scheduler in LinearLR(warming_up, 0.01), OneCycleLR(cycling, 0.25, total_steps=10):
            scheduler.optimizer._opt_called = True
            for _ in range(step):
                scheduler.step()
        return stated(warming_up, cycling)

    assert stated_at(0)["lr"] == (0.25, 0.5)
    assert stated_at(0) == stated_at(4)


def test_values_that_are_set_after_the_load__are_unknown(monkeypatch) -> None:
    optimizer = optimizer_with()
    before = [dict(group) for group in optimizer.param_groups]
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", {optimizer: (before, before)}, raising=False)
    OneCycleLR(optimizer, 0.25, total_steps=10)
    assert stated(optimizer)["lr"] == (0.25,), "Accelerate lets each fresh optimizer load its own state"
    train(optimizer)
    optimizer.param_groups[0]["weight_decay"] = float("0.01")
    assert stated(optimizer).keys() == {"optimizer", "eps", "decoupled_weight_decay"}


def test_a_state_that_no_checkpoint_has_brought__hides_nothing(monkeypatch) -> None:
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", None, raising=False)
    assert stated(optimizer_with(kind=torch.optim.Adagrad, lr=0.5))["lr"] == (0.5,)
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", {})
    train(optimizer := optimizer_with(lr=0.5))
    assert stated(optimizer)["lr"] == (0.5,)


def test_a_site_that_has_unfrozen_layers__states_the_values_of_a_fresh_one() -> None:
    fresh, resumed = optimizer_with({}), optimizer_with({}, {"lr": 1e-4})
    assert read_stated_values([fresh], may_add_groups=True) == read_stated_values([resumed], may_add_groups=True)


@pytest.mark.parametrize("peak", ["max_lrs", "org_lrs"])
def test_a_scheduler_of_deepspeed__has_the_peak_rate(peak: str) -> None:
    values = read_stated_values([optimizer_with(lr=1e-6)], SimpleNamespace(**{peak: [3e-4]}))
    assert dict(values)["lr"] == (3e-4,)


def test_a_site__has_the_values_of_all_its_pipeline_stages__unless_one_is_unknown() -> None:
    first, second = (read_stated_values([optimizer_with(lr=rate)]) for rate in (0.5, 0.25))
    assert combined([first, second, first]) == read_stated_values([optimizer_with({"lr": 0.25}, {"lr": 0.5})])
    assert combined([first, ()]) == ()


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD], ids=["with a state", "without one"])
@pytest.mark.parametrize(("has_launcher", "rates"), [(True, (0.5,)), (False, None)])
def test_a_checkpoint__gives_no_value(monkeypatch, kind: type, has_launcher: bool, rates) -> None:
    old = optimizer_with(kind=kind, lr=0.1)
    train(old)
    write_origin(old.param_groups, StateOrigin(stage_id="run 0"))
    optimizer = optimizer_with(kind=kind, lr=0.5)
    before = [dict(group) for group in optimizer.param_groups]
    optimizer.load_state_dict(old.state_dict())
    loads = {optimizer: (before, optimizer.param_groups)} if has_launcher else None
    monkeypatch.setattr(torch.optim.Optimizer, "_atoll_loads", loads, raising=False)
    assert stated(optimizer).get("lr") == rates


@pytest.mark.parametrize(
    ("other", "names"),
    [
        ({"lr": 0.0011}, ["lr"]),
        ({"betas": (0.9, 0.95), "weight_decay": 0}, ["betas[1]", "weight_decay"]),
        ({"kind": torch.optim.RMSprop, "lr": 0.001, "weight_decay": 0.01}, ["optimizer"]),
        ({"lr": torch.tensor(0.001)}, []),
    ],
)
def test_differences__name_each_value_that_both_state(other: dict, names: list[str]) -> None:
    first, second = (read_stated_values([optimizer_with(**options)]) for options in ({}, other))
    assert [difference.name for difference in differences(first, second)] == names


def test_a_scripts_own_declaration__wins() -> None:
    arguments = JoinArguments("127.0.0.1:1", "a", options=JoinOptions(hyperparameters={"lr": np.float32(1e-6), "b": 2}))
    prepared = prepare_join(
        (TensorSpec("weight", (2, 2), "float32"),),
        arguments,
        optimizer=OptimizerTraits(hyperparameters=read_stated_values([optimizer_with()])),
    )
    assert prepared.setup.hyperparameters == (("b", (2,)), ("lr", (1e-6,)))
    assert prepared.setup.recipe.tiny_steps


@pytest.mark.parametrize(
    ("rate", "dtype", "option", "is_tiny"),
    [
        (1e-6, "float32", None, True),
        (1e-5, "float32", None, False),
        (0.0, "float32", None, False),
        (1e-6, "bfloat16", None, False),
        (1e-6, "float32", False, False),
        (1e-3, "float32", True, True),
    ],
)
def test_tiny_rates__ask_for_fp32_without_an_option(rate: float, dtype: str, option, is_tiny: bool) -> None:
    arguments = JoinArguments("127.0.0.1:1", "a", options=JoinOptions(tiny_steps=option))
    traits = OptimizerTraits(hyperparameters=read_stated_values([optimizer_with(lr=rate)]))
    prepared = prepare_join((TensorSpec("weight", (2, 2), dtype),), arguments, optimizer=traits)
    assert prepared.setup.recipe.tiny_steps is is_tiny
