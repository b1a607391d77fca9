"""Lets Megatron run on Python 3.11 without Transformer Engine, and on CPUs. Nothing here is about Atoll."""

import contextlib
import functools
import os
import sys
import typing
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest.mock import MagicMock

os.environ["TORCHDYNAMO_DISABLE"] = "1"

import torch
import torch._inductor.compile_fx  # PyTorch must not take the stand-in below for Triton
import torch.utils.flop_counter
import typing_extensions

HAS_GPU = torch.cuda.is_available()
FACTORIES = "tensor empty zeros ones full arange rand randn as_tensor empty_like zeros_like ones_like full_like"


class StandIn:
    """An import finder that stands in for Triton, whose kernels no recipe here calls."""

    def find_spec(self, name, path=None, target=None):
        return ModuleSpec(name, self, is_package=True) if name.partition(".")[0] == "triton" else None

    def create_module(self, spec):
        return MagicMock(__version__="0", CUDAOptions=type("CUDAOptions", (), {"__dataclass_fields__": {}}))

    def exec_module(self, module):
        pass


class Idle(contextlib.nullcontext):
    """A stream or an event."""

    def __init__(self, *_, **__):
        super().__init__()

    def __getattr__(self, name):
        return Idle


def _on_cpu(value):
    is_cuda = isinstance(value, str | torch.device) and str(value).startswith("cuda")
    return "cpu" if is_cuda else value


def without_cuda(function):
    @functools.wraps(function)
    def call(*args, pin_memory=False, **kwargs):
        return function(*map(_on_cpu, args), **{name: _on_cpu(value) for name, value in kwargs.items()})

    return call


def for_megatron(value, otherwise):
    """Return a function whose result depends on its caller."""
    return lambda *_, **__: value if sys._getframe(1).f_globals["__name__"].startswith("megatron") else otherwise


def patch_torch():
    for name in FACTORIES.split():
        setattr(torch, name, without_cuda(getattr(torch, name)))
    tensor = torch.Tensor
    cuda = torch.cuda
    type_name = torch.Tensor.type
    tensor.to = without_cuda(tensor.to)
    tensor.cuda = lambda self, *_, **__: self
    tensor.record_stream = lambda *_: None
    tensor.type = lambda self, *args: type_name(self, *args) if args else type_name(self).replace(".", ".cuda.")
    cuda.is_available = for_megatron(True, False)
    cuda.device_count = for_megatron(1, 0)
    cuda.current_device = lambda: "cpu"
    cuda.Stream = cuda.Event = cuda.stream = cuda.current_stream = cuda.default_stream = Idle
    cuda.get_device_properties = lambda *_: SimpleNamespace(major=8, minor=0, total_memory=1, name="CPU")
    cuda.get_device_capability = lambda *_: (8, 0)
    cuda.memory_stats = lambda *_: {}
    counters = "memory_allocated max_memory_allocated memory_reserved max_memory_reserved device_memory_used"
    for name in f"set_device synchronize empty_cache is_current_stream_capturing {counters}".split():
        setattr(cuda, name, lambda *_, **__: 0)
    cuda.manual_seed = torch.default_generator.manual_seed
    cuda.get_rng_state = lambda *_: torch.get_rng_state()
    cuda.set_rng_state = lambda state, *_: torch.set_rng_state(state)
    exchange = torch.distributed.all_to_all_single
    torch.distributed.all_to_all_single = lambda *args, **kwargs: exchange(
        *args, **{name: each.tolist() if hasattr(each, "tolist") else each for name, each in kwargs.items()}
    )


def with_state(save):
    """PyTorch's Adam has no state before its first step, but Megatron needs one to load a checkpoint."""

    def state_dict(optimizer):
        for each in (each for group in optimizer.optimizer.param_groups for each in group["params"]):
            moments = {name: torch.zeros_like(each) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.optimizer.state.setdefault(each, moments | {"step": torch.tensor(0.0)})
        return save(optimizer)

    return state_dict


def patch_for_cpus():
    sys.meta_path.append(StandIn())
    from megatron.core.models.common.embeddings import rotary_pos_embedding
    from megatron.core.tensor_parallel import random
    from megatron.training import training

    patch_torch()
    rotary_pos_embedding.torch = SimpleNamespace(**vars(torch) | {"device": lambda *_: torch.device("cpu")})
    random._get_cuda_rng_state = lambda *_, **__: torch.get_rng_state()
    random._set_cuda_rng_state = lambda state, *_, **__: torch.set_rng_state(state)
    training.warmup_training_kernels = lambda *_, **__: None
    training.set_jit_fusion_options = lambda *_, **__: None


def patch():
    typing.override = typing_extensions.override
    if not HAS_GPU:
        patch_for_cpus()
    from megatron.core.optimizer import DistributedOptimizer
    from megatron.training import initialize

    initialize._compile_dependencies = lambda *_, **__: None  # build_helpers.py has done that.
    DistributedOptimizer.state_dict = with_state(DistributedOptimizer.state_dict)


patch()
