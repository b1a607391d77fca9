"""`python -m torchtitan.train` on CPUs. Its attention ignores document boundaries."""

import dataclasses
import functools
import importlib
import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch
from torch.distributed import fsdp


class StandIns:
    """An import finder that stands in for packages of GPU kernels and chat templates, which no recipe here calls."""

    def __init__(self, *packages):
        self.packages = packages

    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] in self.packages:
            return ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec):
        return MagicMock(__version__="0")

    def exec_module(self, module):
        pass


def install_stand_ins(*packages):
    sys.meta_path.insert(0, StandIns(*packages))
    routing = importlib.import_module("attn_gym.linear.context_parallel")
    # torchtitan registers the fields of this class when it is imported.
    routing.ContextParallelRouting = dataclasses.make_dataclass("ContextParallelRouting", [])


def causal_attention(self, q, k, v, **_):
    heads_first = [tensor.transpose(0, 1) for tensor in (q, k, v)]
    output = torch.nn.functional.scaled_dot_product_attention(*heads_first, is_causal=True, enable_gqa=True)
    return output.transpose(0, 1)


def all_to_all(outputs, inputs, group):
    """Emulate all_to_all with one concatenated tensor, because Gloo cannot exchange a list of unequal parts."""
    output_sizes = [len(part) for part in outputs]
    input_sizes = [len(part) for part in inputs]
    whole = torch.cat(outputs)
    torch.distributed.all_to_all_single(whole, torch.cat(inputs), output_sizes, input_sizes, group)
    torch._foreach_copy_(outputs, whole.split(output_sizes))


def patch():
    """Replace the parts of PyTorch and torchtitan that need a GPU. A second call does nothing."""
    if any(type(finder).__name__ == "StandIns" for finder in sys.meta_path):  # a recipe may call this too
        return
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    install_stand_ins("attn_gym", "renderers", "torchao")
    torch.distributed.all_to_all = all_to_all
    torch.cpu.get_device_name = lambda _: "CPU"
    torch.cpu.current_device = lambda: 0
    torch.cpu.get_device_properties = lambda _: SimpleNamespace(total_memory=1)
    for name in ("memory_stats", "empty_cache", "reset_peak_memory_stats"):
        setattr(torch.cpu, name, lambda *_: {})
    torch._utils._get_available_device_type = lambda: "cpu"

    from torchtitan.models.common.attention import VarlenInnerAttention

    VarlenInnerAttention.forward = functools.wraps(VarlenInnerAttention.forward)(causal_attention)
    # Skip the scaling of gradients: Gloo has no scaled sum, and Adam ignores the scale anyway.
    fsdp.FSDPModule.set_gradient_divide_factor = lambda *_: None


if __name__ == "__main__":
    patch()
    runpy.run_module("torchtitan.train", run_name="__main__")
