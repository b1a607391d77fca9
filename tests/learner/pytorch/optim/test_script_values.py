"""What a site reports of its optimizers, and which of Atoll's changes apply to them."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from atoll.learner.pytorch.optim.decay import DecayReader, is_decoupled
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters, traits_of
from atoll.learner.pytorch.optim.script_values import ScriptValues
from atoll.method.translation import Translation
from atoll.protocol.messages import Counters, Report
from tests.support.wire import samples

MODEL = torch.nn.Linear(2, 2)
FLAG = "decoupled_weight_decay"


def reported(optimizer: Any) -> dict[str, dict[str, Any]]:
    """Return the values as they arrive at the syncer."""
    names = DecayReader([optimizer], MODEL.named_parameters()).names
    report = ScriptValues([optimizer], names).add_to(Report(Counters()))
    return {group: dict(values) for group, values in samples.decode("Report", samples.encode(report)).hyperparameters}


def groups(**extra: Any) -> list[dict[str, Any]]:
    return [{"params": [MODEL.weight], **extra}, {"params": [MODEL.bias], "weight_decay": 0}]


def test_sites_agree__whatever_their_kernels_and_the_order_of_their_groups() -> None:
    usual = reported(torch.optim.AdamW(groups()))
    assert usual == reported(torch.optim.AdamW(groups(step=7, is_expert_parallel=True)[::-1], foreach=True))
    assert (usual["weight"]["weight_decay"], usual["bias"]["weight_decay"]) == (0.01, 0)
    assert {"optimizer": "Adam", "lr": 1e-3, "betas[1]": 0.999, "eps": 1e-8}.items() <= usual["weight"].items()


def test_any_value_in_a_group__fits_the_wire() -> None:
    odd = {"max": float("inf"), "low": -1, "fn": print, "x" * 99: "a\nb" * 99, "many": tuple(range(99))}
    odd = {"half": np.float32(0.5), "complex": torch.tensor(1j), **odd}
    values = reported(torch.optim.SGD(groups(**odd)))["weight"]
    assert (values["max"], values["low"], values["half"]) == ("inf", -1, 0.5)
    assert "fn" not in values


def test_a_value_that_has_moved__is_the_optimizers_state__unless_schedules_change_it() -> None:
    optimizer = torch.optim.SGD(groups(d_max=0.1))
    values = ScriptValues([optimizer], DecayReader([optimizer], MODEL.named_parameters()).names)
    keys = []
    for value in (0.1, 0.2, 0.2, 0.1):
        optimizer.param_groups[0].update(d_max=value, lr=value)
        weight = dict(values.add_to(Report(Counters())).hyperparameters)["weight"]
        keys.append(dict(weight).keys() & {"d_max", "lr"})
    assert keys == [{"d_max", "lr"}, {"lr"}, {"lr"}, {"lr"}]


class MuonAdamW(torch.optim.Optimizer):
    """Like nanochat's: plain decay in its Adam groups, and cautious decay in its Muon groups."""

    def __init__(self, adam: dict[str, Any], muon: dict[str, Any]) -> None:
        adam_group = {"params": [MODEL.bias], "betas": (0.8, 0.95), **adam}
        super().__init__([adam_group, {"params": [MODEL.weight], "momentum": 0.95, **muon}], {"lr": 0.1})

    def step(self) -> None:
        self.used = [group["weight_decay"] for group in self.param_groups]


class Subclass(torch.optim.AdamW):
    def step(self) -> None:
        """Do something unknown."""


def test_a_group__declares_its_own_decay() -> None:
    optimizer = MuonAdamW({FLAG: True}, {FLAG: False})
    optimizer.decoupled_weight_decay = True
    assert [is_decoupled(optimizer, group) for group in optimizer.param_groups] == [True, False]
    subclass = Subclass(groups())
    assert [is_decoupled(subclass, group) for group in subclass.param_groups] == [None, None], "PyTorch has set the key"
    subclass.param_groups[0][FLAG] = False
    assert [is_decoupled(subclass, group) for group in subclass.param_groups] == [False, True]


@pytest.mark.parametrize("adam_decay", [0.0, 0.1])
@pytest.mark.parametrize("muon_flag", [True, False, None])
def test_the_console__names_the_decay_only_if_it_changes(adam_decay: float, muon_flag: bool | None) -> None:
    optimizer = MuonAdamW({FLAG: True, "weight_decay": adam_decay}, {FLAG: muon_flag, "weight_decay": 0.2})
    translation = Translation(batch_ratio=8)
    Hyperparameters([optimizer]).follow(translation.lr_factor, translation=translation)
    optimizer.step()
    assert optimizer.used == pytest.approx([2 * adam_decay, 0.2 if muon_flag is False else 0.4])
    traits = traits_of([optimizer])
    text = translation.describe(has_muon=traits.has_muon, has_adam=traits.has_adam, scales_decay=traits.scales_decay)
    assert ("weight decay by 2" in text) == (optimizer.used != [adam_decay, 0.2])


def test_muon_alone__has_no_beta2() -> None:
    assert not traits_of([torch.optim.Muon([MODEL.weight])]).has_adam
