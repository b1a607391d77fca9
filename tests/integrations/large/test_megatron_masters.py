"""Megatron's `--fp8-param-gather`, with an imitation of Transformer Engine's weights."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

import atoll
from atoll.errors import ConfigError
from atoll.integrations.megatron.master_check import check_masters_reach_model
from atoll.plugin import DeclaredShard, Region, declare
from tests.support.real_runs import address_of

SHAPE = (32, 32)


class QuantizedWeight(Tensor):
    """Reports bf16, but stores FP8. Any operation except `dequantize` fails, so Atoll cannot touch it unnoticed."""

    stored: Tensor

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise AssertionError(f"{function} was called on a quantized weight")

    __torch_function__ = torch._C._disabled_torch_function_impl

    def dequantize(self) -> Tensor:
        return self.stored.to(self.dtype)


class Fp8Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.masters = [0.0134 * torch.randn(SHAPE).view(-1)]
        weight = Tensor._make_wrapper_subclass(QuantizedWeight, SHAPE, dtype=torch.bfloat16, requires_grad=True)
        self._parameters["weight"] = weight
        whole = Region.whole(SHAPE)
        self.shard = DeclaredShard("weight", SHAPE, [(whole, whole)], self.masters[0], range(weight.numel()))
        declare(weight, self.shard)
        self.quantize()

    def quantize(self) -> None:
        self.weight.stored = self.masters[0].detach().view(SHAPE).to(torch.float8_e4m3fn)


def test_weights_that_follow_their_masters__pass__and_keep_their_values() -> None:
    model = Fp8Model()
    master = model.masters[0].clone()
    weights = model.weight.dequantize()
    check_masters_reach_model([(model.weight, model.shard)], model.quantize)
    assert torch.equal(model.masters[0], master)
    assert torch.equal(model.weight.dequantize(), weights)


@pytest.mark.parametrize("fault", ["stale", "zeroed"])
def test_weights_that_ignore_their_masters__are_refused(fault: str) -> None:
    model = Fp8Model()
    if fault == "zeroed":
        model.weight.stored = torch.zeros(SHAPE)
    with pytest.raises(ConfigError, match=r"master weights of 'weight'.*omit --fp8-param-gather"):
        check_masters_reach_model([(model.weight, model.shard)], lambda: None)


def test_a_whole_run__touches_only_the_masters(start) -> None:
    address = address_of(start("syncer", settings={"steps": 32, "interval": 8, "fragments": 1}))
    model = Fp8Model()
    [master] = model.masters
    before = master.clone()
    optimizer = torch.optim.SGD([master.requires_grad_()], lr=0.01)
    with atoll.join(model, optimizer, address=address, name="a") as learner:
        while learner.running:
            master.grad = torch.ones_like(master)
            optimizer.step()
            learner.step(tokens=1)
    assert (master < before - 0.1).all()
