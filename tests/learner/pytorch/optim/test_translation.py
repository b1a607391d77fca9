"""Optimizers follow the translation during their steps, and only then (R46)."""

from __future__ import annotations

import copy
import re
from typing import Any

import pytest
import torch

from atoll.learner.pytorch.optim.decay import DecayReader
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters, translation_problem
from atoll.method.translation import Translation

EIGHTH = Translation(8)
RECIPE: dict[str, Any] = {"lr": 0.01, "weight_decay": 0.1, "betas": (0.9, 0.95)}
BY_HAND: dict[str, Any] = {"lr": 0.005, "weight_decay": 0.2, "betas": (0.9, 0.95**0.125)}


def weight() -> torch.Tensor:
    return torch.ones(3, 4, requires_grad=True)


def translated(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    assert translation_problem([optimizer]) is None
    Hyperparameters([optimizer]).follow(EIGHTH.lr_factor, translation=EIGHTH)
    return optimizer


def trained(optimizer: torch.optim.Optimizer, steps: range = range(6)) -> torch.Tensor:
    [own] = optimizer.param_groups[0]["params"]
    for step in steps:
        own.grad = (1 + step) * torch.randn(3, 4, generator=torch.Generator().manual_seed(step))
        optimizer.step()
    return own.detach()


def test_adamw__steps_as_if_translated_by_hand() -> None:
    optimizer = translated(torch.optim.AdamW([weight()], **RECIPE))
    assert torch.equal(trained(optimizer), trained(torch.optim.AdamW([weight()], **BY_HAND)))
    assert RECIPE.items() <= optimizer.param_groups[0].items()


@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`")
@pytest.mark.parametrize("compiles", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_rate_in_a_tensor__is_translated_once__without_new_graphs(compiles: bool) -> None:
    rate = torch.tensor(RECIPE["lr"])
    optimizer = torch.optim.AdamW([{"params": [weight()]}, {"params": [weight()]}], **RECIPE | {"lr": rate})
    assert translation_problem([optimizer]) is None
    changes = Hyperparameters([optimizer])
    graphs = []
    if compiles:
        optimizer.step = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
    by_hand = torch.optim.AdamW([weight()], **BY_HAND)
    graph_counts = []
    for step in range(6):
        warmup = (step + 1) / 6
        changes.follow(EIGHTH.lr_factor, warmup, EIGHTH)
        by_hand.param_groups[0]["lr"] = BY_HAND["lr"] * warmup
        steps = range(step, step + 1)
        torch.testing.assert_close(trained(optimizer, steps), trained(by_hand, steps))
        graph_counts.append(len(graphs))
    assert all(group["lr"] is rate for group in optimizer.param_groups)
    assert rate == torch.tensor(RECIPE["lr"])
    assert graph_counts[1] == graph_counts[-1] >= compiles


def test_l2_regularization__is_part_of_the_loss__and_stays() -> None:
    by_hand = torch.optim.Adam([weight()], **BY_HAND | {"weight_decay": 0.1})
    assert torch.equal(trained(translated(torch.optim.Adam([weight()], **RECIPE))), trained(by_hand))


def test_muon__steps_as_if_translated_by_hand() -> None:
    by_hand = torch.optim.Muon([weight()], 0.005, weight_decay=0.2, momentum=0.8)
    optimizer = translated(torch.optim.Muon([weight()], 0.01, weight_decay=0.1, momentum=0.95))
    assert torch.equal(trained(optimizer), trained(by_hand))
    assert optimizer.param_groups[0]["momentum"] == 0.95


@pytest.mark.parametrize("rate_of", [float, torch.tensor])
def test_adam_beside_muon__keeps_its_rate_and_decay(rate_of) -> None:
    adamw = torch.optim.AdamW([weight()], **RECIPE | {"lr": rate_of(0.01)})
    muon = torch.optim.Muon([weight()], 0.01, weight_decay=0.1, momentum=0.95)
    translation = Translation(8, lr_scale=0.5, keeps_adam_rate=True)
    Hyperparameters([adamw, muon]).follow(translation.lr_factor, translation=translation)
    adamw_by_hand = torch.optim.AdamW([weight()], **BY_HAND | {"lr": rate_of(0.005), "weight_decay": 0.1})
    assert torch.equal(trained(adamw), trained(adamw_by_hand))
    assert torch.equal(trained(muon), trained(torch.optim.Muon([weight()], 0.0025, weight_decay=0.2, momentum=0.8)))


def test_a_checkpoint__is_not_translated_twice() -> None:
    first = translated(torch.optim.AdamW([weight()], **RECIPE))
    second = translated(torch.optim.AdamW([trained(first, range(3)).clone().requires_grad_()]))
    second.load_state_dict(copy.deepcopy(first.state_dict()))
    assert torch.equal(trained(second, range(3, 6)), trained(torch.optim.AdamW([weight()], **BY_HAND)))


def test_a_hook_that_schedules_beta1__does_not_compound_beta2() -> None:
    optimizer = translated(torch.optim.AdamW([weight()], **RECIPE))
    [group] = optimizer.param_groups
    optimizer.register_step_pre_hook(lambda *_: group.update(betas=(0.8, group["betas"][1])))
    trained(optimizer)
    assert group["betas"] == pytest.approx((0.8, 0.95))


def test_the_reported_decay__is_the_real_one() -> None:
    optimizer = torch.optim.AdamW([own := weight()], **RECIPE)
    changes = Hyperparameters([optimizer])
    reader = DecayReader([optimizer], [("w", own)])
    changes.follow(EIGHTH.lr_factor, 0.3, EIGHTH)
    own.grad = torch.zeros(3, 4)
    optimizer.step()
    assert reader.take(changes.step_decay_factor) == {"w": pytest.approx(1 - own[0, 0].item(), rel=1e-3)}


class Lion(torch.optim.Optimizer):
    def __init__(self, parameters: list[torch.Tensor]) -> None:
        super().__init__(parameters, RECIPE)


class OtherMuon(torch.optim.Optimizer):
    def __init__(self, parameters: list[torch.Tensor], **settings: Any) -> None:
        super().__init__(parameters, {"lr": 0.01, **settings})


class AdamWithoutHooks(torch.optim.Optimizer):
    def __init__(self, parameters: list[torch.Tensor]) -> None:
        self.param_groups = [{"params": parameters, **RECIPE}]


@pytest.mark.parametrize(
    ("kind", "settings", "problem"),
    [
        (torch.optim.SGD, {"momentum": 0.9}, "SGD has a parameter group without Adam's betas"),
        (torch.optim.RMSprop, {}, "use AdamW or Muon"),
        (Lion, {}, "use AdamW or Muon"),
        (OtherMuon, {"momentum": 0.95, "wd": 0.1}, "unknown hyperparameter 'wd'"),
        (OtherMuon, {"mu": 0.95, "betas": (0.9, 0.95)}, "unknown hyperparameter 'mu'"),
        (AdamWithoutHooks, {}, "accepts no step hooks"),
        (torch.optim.AdamW, {"betas": (torch.tensor(0.9), torch.tensor(0.95))}, "besides lr in a tensor"),
        (torch.optim.AdamW, {"capturable": True}, "CUDA graph"),
    ],
)
def test_an_optimizer_that_cannot_follow__is_refused(kind: type, settings: dict[str, Any], problem: str) -> None:
    text = translation_problem([torch.optim.AdamW([weight()]), kind([weight()], **settings)])
    assert re.search(f"translates its recipe.*{problem}.*--keep-recipe", text)
