"""A trained tensor subclass must hold what its dtype says."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from atoll.errors import WasteError
from atoll.learner.pytorch.checks.arguments import check_stored_precision


class Stored(torch.Tensor):
    """Reports fp32, and stores another dtype, as the quantized tensors of Transformer Engine do."""

    payload: torch.Tensor

    @staticmethod
    def __new__(cls, payload: torch.Tensor) -> Any:
        tensor = torch.Tensor._make_wrapper_subclass(cls, payload.shape, dtype=torch.float32)
        tensor.payload = payload
        return tensor

    @classmethod
    def __torch_dispatch__(cls, operation: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operation is torch.ops.aten.detach.default:
            return cls(args[0].payload)
        assert operation is torch.ops.aten.copy_.default
        target, source = (getattr(tensor, "payload", tensor) for tensor in args[:2])
        target.copy_(source)
        return args[0]


def model_in(dtype: torch.dtype, *, is_trained: bool = True) -> nn.ParameterList:
    return nn.ParameterList([nn.Parameter(Stored(torch.ones(4, 4).to(dtype)), requires_grad=is_trained)])


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.bfloat16, torch.int8])
def test_a_subclass_that_stores_less_than_its_dtype__is_refused__unless_it_is_frozen(dtype: torch.dtype) -> None:
    with pytest.raises(WasteError, match=r"'0' is a Stored that stores less than torch\.float32.*; freeze it"):
        check_stored_precision(model_in(dtype))
    check_stored_precision(model_in(dtype, is_trained=False))


def test_a_subclass_that_holds_its_dtype__keeps_its_values__and_draws_no_random_number() -> None:
    model = model_in(torch.float32)
    random_state = torch.get_rng_state()
    check_stored_precision(model)
    assert torch.equal(model[0].payload, torch.ones(4, 4))
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_weights_that_torchao_stores_in_int8__are_refused() -> None:
    kind = pytest.importorskip("torchao.prototype.quantized_training.int8").Int8QuantizedTrainingLinearWeight
    with pytest.raises(WasteError, match="stores less than"):
        check_stored_precision(nn.ParameterList([nn.Parameter(kind.from_float(torch.ones(8, 8)))]))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_weights_that_torchao_quantizes_only_for_computing__are_accepted() -> None:
    float8 = pytest.importorskip("torchao.float8")
    from torchao.prototype.quantized_training import bitnet, int8_mixed_precision

    config = float8.Float8LinearConfig(enable_fsdp_float8_all_gather=True, emulate=True)
    model = float8.convert_to_float8_training(nn.Sequential(nn.Linear(16, 16)), config=config)
    int8_config = int8_mixed_precision.Int8MixedPrecisionTrainingConfig()
    model.int8 = nn.Parameter(int8_mixed_precision.Int8MixedPrecisionTrainingLinearWeight(torch.ones(8), int8_config))
    model.bitnet = nn.Parameter(bitnet.BitNetTrainingLinearWeight(torch.ones(8, 8)))
    check_stored_precision(model)
