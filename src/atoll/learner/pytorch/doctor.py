"""The PyTorch part of `atoll doctor`, as a process: prints what it checked, and fails if a check does."""

import sys
import time
from collections.abc import Iterator

import numpy as np
import torch

from atoll.errors import EXIT_NO_GPU
from atoll.learner.pytorch.copy_path import large_check, self_check
from atoll.learner.pytorch.gpu.streams import CUDA, Accelerator, accelerator_of

LARGE_VALUES = 100_000_000
TRANSFER_BYTES = 2**28


def main(*, thorough: bool = False) -> int:
    print(f"version {torch.__version__}", flush=True)
    devices = list(_devices(every=thorough))
    for device, description in devices or [(torch.device("cpu"), "no GPU")]:
        accelerator = accelerator_of({device})
        print(f"{description}: ", end="", flush=True)
        for payload in ("bf16", "fp32"):
            self_check(device, accelerator, ("bfloat16", "float16"), payload)
        if thorough and device.type != "cpu":
            large_check(device, accelerator, LARGE_VALUES)
            if accelerator is not None:
                print(_measure_rates(accelerator), end="")
        paths = "plain" if accelerator is None else "plain and background"
        print(f"{paths} copies passed the self-check", flush=True)
    return 0 if devices else EXIT_NO_GPU


def _measure_rates(accelerator: Accelerator) -> str:
    """Measure how fast host memory is pinned and transferred."""
    on_device = torch.zeros(TRANSFER_BYTES, dtype=torch.uint8, device=accelerator.device)
    times_s = [time.perf_counter()]
    on_host = torch.from_numpy(accelerator.host_memory(TRANSFER_BYTES))
    times_s.append(time.perf_counter())
    for target, source in ((on_device, on_host), (on_host, on_device)):
        target.copy_(source)
        times_s.append(time.perf_counter())
    pin, to_gpu, to_host = TRANSFER_BYTES / 1e9 / np.diff(times_s)
    return f"pins {pin:.1f} GB/s, copies {to_gpu:.1f} GB/s to the GPU and {to_host:.1f} GB/s back, "


def _devices(*, every: bool) -> Iterator[tuple[torch.device, str]]:
    """Yield the first accelerator of each kind, or every one, with a description."""
    for kind in (CUDA, "xpu"):
        module = getattr(torch, kind)
        if not module.is_available():
            continue
        count = module.device_count()
        for index in range(count if every else 1):
            yield torch.device(kind, index), f"GPU {index} of {count}, {module.get_device_name(index)}"
    if torch.backends.mps.is_available():
        yield torch.device("mps", 0), "Apple GPU"


if __name__ == "__main__":
    sys.exit(main(thorough="--thorough" in sys.argv))
