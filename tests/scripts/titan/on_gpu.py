"""`python -m torchtitan.train`, without the packages for compiled kernels and chat templates, which no test calls."""

import runpy

import torch
from on_cpu import install_stand_ins

install_stand_ins("attn_gym", "renderers", "torchao")
torch.backends.cuda.enable_flash_sdp(True)  # The stand-in has this kernel for packed documents, which torchtitan uses.
if __name__ == "__main__":
    runpy.run_module("torchtitan.train", run_name="__main__")
