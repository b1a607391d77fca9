"""Parameters that no optimizer trains count as frozen, and their first change stops the site."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import atoll
from atoll.errors import OptimizerError
from atoll.learner.pytorch.checks.untrained_parameters import UntrainedParameters
from atoll.learner.pytorch.frozen import frozen_role, mark_untrained
from atoll.learner.pytorch.names import specs_of
from atoll.tensors.layout import FROZEN, PARAMETER
from tests.support.real_runs import address_of


def network(seed: int = 0) -> tuple[nn.Sequential, torch.optim.SGD]:
    """Return a backbone with a head, and an optimizer for the head alone."""
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 64, bias=False), nn.Linear(64, 8, bias=False))
    return model, torch.optim.SGD(model[1].parameters(), 0.01)


def kinds(model: nn.Module, optimizer: torch.optim.SGD, *, exchange_frozen: bool = False) -> list[str]:
    mark_untrained(model, [optimizer], exchange_frozen=exchange_frozen)
    return [spec.kind for spec in specs_of(model, frozen=frozen_role(model, exchange_frozen=exchange_frozen))]


def test_a_backbone_outside_the_optimizer__is_frozen__and_keeps_its_gradients() -> None:
    model, optimizer = network()
    assert kinds(model, optimizer) == [FROZEN, PARAMETER]
    assert model[0].weight.requires_grad
    assert kinds(model, optimizer, exchange_frozen=True) == [PARAMETER, PARAMETER]
    kinds(model, optimizer)
    assert kinds(model, torch.optim.SGD(model.parameters())) == [PARAMETER, PARAMETER]


def step_another_optimizer(weight: nn.Parameter) -> None:
    weight.grad = torch.ones_like(weight)
    torch.optim.SGD([weight], 0.1).step()


def change_one_bit(weight: nn.Parameter) -> None:
    weight.data[5, 3] = torch.nextafter(weight.data[5, 3], torch.tensor(9, dtype=weight.dtype))


def replace_data(weight: nn.Parameter) -> None:
    weight.data = 2 * weight.data


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("change", [step_another_optimizer, change_one_bit, replace_data])
def test_the_first_change__stops_the_site__unless_atoll_wrote_it(change: Callable, dtype: torch.dtype) -> None:
    model, optimizer = network()
    mark_untrained(model.to(dtype), [optimizer], exchange_frozen=False)
    untrained = UntrainedParameters(model)
    change(model[0].weight)
    untrained.record()
    change(model[1].weight)
    untrained.check()
    change(model[0].weight)
    with pytest.raises(OptimizerError, match=r"'0\.weight' has changed, but counts as frozen.*; start a new run"):
        untrained.check()


def train_step(model: nn.Module, optimizer: torch.optim.SGD, learner: atoll.Learner) -> bool:
    model.zero_grad()
    model(torch.ones(8)).square().mean().backward()
    optimizer.step()
    return learner.step(1)


@pytest.mark.slow
def test_in_a_run__a_late_site_gets_the_backbone__and_the_file_has_it_unchanged(start, tmp_path) -> None:
    syncer = start("syncer", settings={"steps": 200, "interval": 4, "fragments": 1})
    address = address_of(syncer)
    first, first_optimizer = network()
    late, late_optimizer = network(seed=1)
    backbone = first[0].weight.detach().clone()
    with atoll.join(first, first_optimizer, address, name="first") as learner:
        late_learner = atoll.join(late, late_optimizer, address, name="late")
        assert torch.equal(late[0].weight, backbone)
        train_step(late, late_optimizer, late_learner)
        change_one_bit(late[0].weight)
        with pytest.raises(OptimizerError, match="counts as frozen"), late_learner:
            train_step(late, late_optimizer, late_learner)
        while train_step(first, first_optimizer, learner):
            pass
    syncer.wait()
    [file] = tmp_path.rglob("model/model.safetensors")
    assert torch.equal(load_file(file)["0.weight"], backbone)
