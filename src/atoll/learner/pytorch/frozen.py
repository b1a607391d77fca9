"""Decides whether a site offers its frozen parameters. `syncer/first_join.py` decides whether the run takes them."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.pytorch.checks.arguments import has_peft_adapter
from atoll.learner.pytorch.names import UNTRAINED, FrozenRole, identity_of, is_trained
from atoll.learner.pytorch.optim.optimizers import tensors_in
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.local_tensors import local_of


def mark_untrained(model: nn.Module, optimizers: Sequence[Any], *, exchange_frozen: bool) -> None:
    """Let the parameters that no optimizer holds count as frozen.

    They keep `requires_grad`, because DDP waits for their gradients, and the script's clipping may include them.
    """
    # With master weights, the optimizers hold none of the model's parameters.
    exchanges_all = exchange_frozen or any(map(zero.has_master, model.parameters()))
    optimized = set(map(identity_of, tensors_in(optimizers)))
    for parameter in model.parameters():
        if parameter.requires_grad and not exchanges_all and identity_of(parameter) not in optimized:
            setattr(parameter, UNTRAINED, True)
        else:
            vars(parameter).pop(UNTRAINED, None)  # An earlier join may have had other optimizers.


def frozen_role(model: nn.Module, *, exchange_frozen: bool) -> FrozenRole:
    """Return the role of a model's frozen parameters. Those that cannot be copied belong to a base model."""
    if exchange_frozen:
        return FrozenRole.TRAINABLE
    frozen = [parameter for parameter in model.parameters() if not is_trained(parameter)]
    if has_peft_adapter(model) or _pretrained_ids(model).issuperset(map(id, frozen)):
        return FrozenRole.BASE
    if any(map(_is_quantized, frozen)) or any(map(zero.is_partitioned, frozen)):
        return FrozenRole.BASE
    trained_devices = {local_of(parameter).device for parameter in model.parameters() if is_trained(parameter)}
    frozen_devices = {local_of(parameter).device for parameter in frozen}
    has_values = torch.device("meta") not in frozen_devices
    is_offloaded = bool(trained_devices and frozen_devices - trained_devices)
    return FrozenRole.OFFERED if has_values and not is_offloaded else FrozenRole.BASE


def _pretrained_ids(model: nn.Module) -> set[int]:
    """Return the parameters of all Hugging Face models in this one that name their base, as after `from_pretrained`."""
    named = (module for module in model.modules() if vars(module).get("name_or_path"))
    return {id(parameter) for module in named for parameter in module.parameters()}


def _is_quantized(parameter: Tensor) -> bool:
    is_packed = getattr(parameter, "quant_state", None) is not None  # bitsandbytes can keep its 4 bits in floats.
    has_one_byte = parameter.element_size() == 1 and parameter.dtype is not torch.bool
    return is_packed or has_one_byte or type(local_of(parameter.data)) is not Tensor
