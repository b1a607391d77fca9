"""Frozen parameters are in the run and its model file, unless they belong to a base model."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import atoll
from atoll.errors import RefusedError
from atoll.learner.pytorch.frozen import frozen_role
from atoll.learner.pytorch.names import FrozenRole, specs_of
from atoll.tensors.layout import FROZEN, PARAMETER
from tests.support.real_runs import address_of

TOKENS = torch.arange(8)
SHORT = {"steps": 40, "interval": 4, "fragments": 1}
ENDLESS = SHORT | {"steps": 10**9}


def network(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(8, 16).requires_grad_(False), nn.Linear(16, 8))


def add_frozen(dtype: torch.dtype) -> Callable[[nn.Module], None]:
    return lambda model: model.register_parameter("extra", nn.Parameter(torch.zeros(4, dtype=dtype), False))


@pytest.mark.parametrize(
    ("change", "role"),
    [
        (lambda model: None, FrozenRole.OFFERED),
        (lambda model: model.bfloat16(), FrozenRole.OFFERED),
        (lambda model: model.requires_grad_(False), FrozenRole.OFFERED),  # A pipeline stage may have nothing else.
        (add_frozen(torch.int64), FrozenRole.OFFERED),
        (add_frozen(torch.bool), FrozenRole.OFFERED),
        (add_frozen(torch.uint8), FrozenRole.BASE),
        (add_frozen(torch.float8_e4m3fn), FrozenRole.BASE),
        (lambda model: model[0].to("meta"), FrozenRole.BASE),
        (lambda model: setattr(model[0], "name_or_path", "org/model"), FrozenRole.BASE),
        (lambda model: setattr(model[1], "name_or_path", "org/model"), FrozenRole.OFFERED),
        (lambda model: setattr(model, "name_or_path", ""), FrozenRole.OFFERED),
        (lambda model: setattr(model, "peft_config", {}), FrozenRole.BASE),
    ],
)
def test_a_site__offers_its_frozen_parameters__unless_their_type_shows_a_base(change, role) -> None:
    change(model := network())
    assert frozen_role(model, exchange_frozen=False) is role
    assert frozen_role(model, exchange_frozen=True) is FrozenRole.TRAINABLE


def test_masks_queues_and_views__are_not_offered() -> None:
    model = network()
    model.mask = nn.Parameter(torch.full((2,), -torch.inf), requires_grad=False)
    model.queue = nn.Parameter(torch.zeros(2), requires_grad=False)
    model.expanded = nn.Parameter(torch.zeros(1).expand(4), requires_grad=False)
    model.same_memory = nn.Parameter(model[1].weight.data, requires_grad=False)
    kinds = {spec.name: spec.kind for spec in specs_of(model, frozen=FrozenRole.OFFERED)}
    assert kinds == {"0.weight": FROZEN, "1.weight": PARAMETER, "1.bias": PARAMETER}


class Site(NamedTuple):
    learner: atoll.Learner
    model: nn.Sequential
    optimizer: torch.optim.Optimizer

    def step(self) -> bool:
        tokens = torch.randint(8, (8,))
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.model(tokens), tokens).backward()
        self.optimizer.step()
        return self.learner.step(8)

    def finish(self) -> None:
        with self.learner:
            while self.step():
                pass


def join(address: str, seed: int, **arguments: Any) -> Site:
    model = network(seed)
    optimizer = torch.optim.AdamW(model.parameters())
    return Site(atoll.join(model, optimizer, address, name=f"site-{seed}", **arguments), model, optimizer)


def test_sites_with_other_seeds__share_the_frozen_layer__and_so_does_the_model_file(start, tmp_path, caplog) -> None:
    syncer = start("syncer", settings=SHORT)
    first = join(address := address_of(syncer), 0)
    second = join(address, 1)
    with second.learner:
        assert torch.equal(second.model[0].weight, network(0)[0].weight)
        for _ in range(16):
            first.step()
            second.step()
    first.finish()
    assert syncer.wait() == 0
    atoll.load(fresh := network(2), tmp_path / "run" / "model")
    assert torch.equal(fresh[0].weight, network(0)[0].weight)
    assert torch.equal(fresh(TOKENS), first.model(TOKENS))
    assert "not in the model file" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("has_frozen", [False, True])
def test_an_initial_file__decides_whether_there_is_a_base(start, tmp_path, caplog, has_frozen: bool) -> None:
    stored = network(1).state_dict() if has_frozen else network(1)[1].state_dict(prefix="1.")
    save_file(stored, init := tmp_path / "init.safetensors")
    syncer = start("syncer", settings=SHORT, init=str(init))
    (site := join(address_of(syncer), 0)).finish()
    assert syncer.wait() == 0
    assert torch.equal(site.model[0].weight, network(1 if has_frozen else 0)[0].weight)
    assert load_file(tmp_path / "run/model/model.safetensors").keys() == stored.keys()
    assert ("not in the model file (0.weight)" in caplog.text) != has_frozen


@pytest.mark.slow
def test_a_site_that_keeps_the_runs_frozen_layer_local__is_refused(start) -> None:
    address = address_of(start("syncer", settings=ENDLESS))
    with join(address, 0).learner, pytest.raises(RefusedError, match=r"'0\.weight'.*the same frozen layers"):
        join(address, 1, options=atoll.JoinOptions(buffers="local"))


@pytest.mark.slow
def test_a_run_with_a_base_model__stops_a_site_with_another_one(start) -> None:
    syncer = start("syncer", settings=ENDLESS | {"frozen": "base"})
    first = join(address := address_of(syncer), 0)
    with first.learner:
        with pytest.raises(RefusedError, match=r"other frozen parameters than the run \('0\.weight'\)"):
            join(address, 2)
        join(address, 2, options=atoll.JoinOptions(local_frozen=("0.*",))).learner.close()
        assert first.step()
