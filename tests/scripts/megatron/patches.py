"""Lets Megatron run without Transformer Engine. Nothing here is about Atoll."""

import torch


def with_state(save):
    """PyTorch's Adam has no state before its first step, but Megatron needs one to load a checkpoint."""

    def state_dict(optimizer):
        for each in (each for group in optimizer.optimizer.param_groups for each in group["params"]):
            moments = {name: torch.zeros_like(each) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.optimizer.state.setdefault(each, moments | {"step": torch.tensor(0.0)})
        return save(optimizer)

    return state_dict


def patch():
    from megatron.core.optimizer import DistributedOptimizer
    from megatron.training import initialize

    initialize._compile_dependencies = lambda *_, **__: None  # build_helpers.py has done that.
    DistributedOptimizer.state_dict = with_state(DistributedOptimizer.state_dict)


patch()
