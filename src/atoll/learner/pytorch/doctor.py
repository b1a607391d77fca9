"""The PyTorch part of `atoll doctor`, as a process: prints what it checked, and fails if a check does."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec

import torch

from atoll.learner.pytorch.copy_path import self_check
from atoll.learner.pytorch.gpu.streams import accelerator_of


def main() -> None:
    print(f"version {torch.__version__}", flush=True)
    for device, description in list(_devices()) or [(torch.device("cpu"), "no GPU")]:
        accelerator = accelerator_of({device})
        print(f"{description}: ", end="", flush=True)
        for payload in ("bf16", "fp32"):
            self_check(device, accelerator, ("bfloat16", "float16"), payload)
        print(f"{'plain' if accelerator is None else 'plain and background'} copies passed the self-check", flush=True)


def _devices() -> Iterator[tuple[torch.device, str]]:
    """Yield the first accelerator of each kind, with a description."""
    for kind in ("cuda", "xpu"):
        if (module := getattr(torch, kind)).is_available():
            yield torch.device(kind, 0), f"{module.device_count()} x {module.get_device_name(0)}"
    if torch.backends.mps.is_available():
        yield torch.device("mps", 0), "Apple GPU"
    if find_spec("torch_xla"):
        yield import_module("torch_xla").device(), "XLA"


if __name__ == "__main__":
    main()
