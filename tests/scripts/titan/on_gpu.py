"""`python -m torchtitan.train`, without the packages for compiled kernels and chat templates, which no test calls."""

import dataclasses
import importlib
import runpy
import sys

import torch
from on_cpu import StandIns

sys.meta_path.insert(0, StandIns("attn_gym", "renderers", "torchao"))
routing = importlib.import_module("attn_gym.linear.context_parallel")
routing.ContextParallelRouting = dataclasses.make_dataclass("ContextParallelRouting", [])  # 0.5 registers its fields.
torch.backends.cuda.enable_flash_sdp(True)  # The stand-in has this kernel for packed documents, which torchtitan uses.
if __name__ == "__main__":
    runpy.run_module("torchtitan.train", run_name="__main__")
