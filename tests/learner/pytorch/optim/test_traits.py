"""Which of Atoll's changes apply to a site's optimizers."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from atoll.learner.pytorch.optim.decay import is_decoupled
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters, traits_of
from atoll.method.translation import Translation

MODEL = torch.nn.Linear(2, 2)
FLAG = "decoupled_weight_decay"


def groups(**extra: Any) -> list[dict[str, Any]]:
    return [{"params": [MODEL.weight], **extra}, {"params": [MODEL.bias], "weight_decay": 0}]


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
