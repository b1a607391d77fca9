"""Check and measure a learner on one GPU.

    python benchmarks/gpu.py

unequal_bytes   bytes that differ between fragment copies on the GPU and on the CPU; goal: 0
overhead        extra time of a training loop with Atoll, at 100M and 1B parameters; goal: 1% at most
syncs           steps in which `learner.step` made the CPU wait for the GPU; goal: 0
peak_mb         peak GPU memory without and with Atoll

Results are written to benchmarks/out/gpu.json after each part. `--device cpu` tries the script with a tiny model.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

sys.path.insert(0, str(Path(__file__).parent.parent))
from common import circumstances, median_interval, write
from overhead import start_syncer
from torch import nn

import atoll
from atoll.learner.model_fragments import ModelFragments
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.gpu.streams import Accelerator, Event, accelerator_of
from atoll.learner.pytorch.names import specs_of
from atoll.tensors.layout import make_layout
from research.tensor_models import Heap

SIZES = {"100M": (1024, 12, 65_536), "1B": (2560, 19, 32_768)}
"""Width, layers, tokens per step."""
TRY = {"try": (64, 2, 64)}
WARMUP_STEPS = 60
"""Steps before measuring. They include everything that happens only once."""


class Prompt:
    """Stands in for streams and events on a CPU, where work is done at once."""

    def do(self, work: Callable[[], object]) -> None:
        """Run `work` at once."""
        with torch.no_grad():
            work()

    def mark(self) -> Event:
        """Return an event that has already happened."""
        return self

    def wait(self, mark: Event) -> None:
        """Return at once."""

    def query(self) -> bool:
        """Return True."""
        return True

    def synchronize(self) -> None:
        """Return at once."""


def stack(width: int, layers: int) -> nn.Module:
    """A model with about 8 * width^2 parameters per layer."""
    blocks = [
        nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
        for _ in range(layers)
    ]
    return nn.Sequential(*blocks)


# ---------------------------------------------------------------- bits


def unequal_bytes(device: torch.device) -> dict[str, int]:
    """Number of bytes that differ from the CPU's after 40 uploads and updates, by payload format."""
    found = {}
    for payload in ("bf16", "fp32"):
        torch.manual_seed(0)
        models = [stack(256, 2) for _ in range(2)]
        models[1].load_state_dict(models[0].state_dict())
        models[1].to(device)
        layout = make_layout(specs_of(models[0]), 4)
        heaps = [Heap(layout, payload) for _ in range(2)]
        accelerator = accelerator_of({device}) or Accelerator(device, Prompt(), Prompt(), lambda memory: None)
        passes = (None, GpuCopies(accelerator, payload, 1 << 20))
        both = [ModelFragments(m, layout, payload, h, p) for m, h, p in zip(models, heaps, passes, strict=True)]
        found[payload] = sum(_round(models, heaps, both, number, payload) for number in range(40))
    return found


def _round(models: list[nn.Module], heaps: list[Heap], both: list[ModelFragments], number: int, payload: str) -> int:
    fragment = number % 4
    size = len(heaps[0].upload(fragment))
    update = torch.randn(size // (2 if payload == "bf16" else 4))
    raw = (update.to(torch.bfloat16) if payload == "bf16" else update).view(torch.uint8)
    for heap, fragments in zip(heaps, both, strict=True):
        heap.staging(0, size)[:] = raw.numpy().data
        how = "adopt" if number < 4 else "rebase"
        fragments.begin_apply(fragment, 0, how, subtract_sent=number >= 8).finish()
    change = [torch.randn(p.shape) for p in models[0].parameters()]
    with torch.no_grad():
        for model in models:
            for parameter, noise in zip(model.parameters(), change, strict=True):
                parameter.add_(noise.to(parameter.device))
    for fragments in both:
        fragments.begin_capture(fragment).finish()
    uploads = [torch.frombuffer(heap.upload(fragment), dtype=torch.uint8) for heap in heaps]
    return int((uploads[0] != uploads[1]).sum()) + int((both[0].theta(fragment) != both[1].theta(fragment)).sum())


# ---------------------------------------------------------------- a learner


class Loop:
    """A training loop; without Atoll if `address` is empty."""

    def __init__(self, device: torch.device, size: tuple[int, int, int], address: str) -> None:
        width, layers, self.tokens = size
        self.model = stack(width, layers).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        self.batch = torch.randn(self.tokens, width, device=device)
        self.learner = atoll.join(self.model, self.optimizer, address=address) if address else None
        self.syncs = 0

    def step(self) -> None:
        """Train once, and count it if `learner.step` made this thread wait for the GPU."""
        with torch.autocast(self.batch.device.type, torch.bfloat16):
            loss = self.model(self.batch).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        if self.learner is None:
            return
        with warnings.catch_warnings(record=True) as caught, watched(self.batch.device):
            warnings.simplefilter("always")
            self.learner.step(tokens=self.tokens, loss=loss)
        self.syncs += bool(caught)

    def window(self, steps: int) -> float:
        """Duration of `steps` steps in seconds, including their work on the GPU."""
        finish(self.batch.device)
        started = time.perf_counter()
        for _ in range(steps):
            self.step()
        finish(self.batch.device)
        return time.perf_counter() - started


class watched:
    """Makes torch warn whenever the CPU waits for the GPU within this block."""

    def __init__(self, device: torch.device) -> None:
        self._on_gpu = device.type == "cuda"

    def __enter__(self) -> None:
        if self._on_gpu:
            torch.cuda.set_sync_debug_mode("warn")

    def __exit__(self, *error: object) -> None:
        if self._on_gpu:
            torch.cuda.set_sync_debug_mode("default")


def finish(device: torch.device) -> None:
    """Wait until the GPU has finished."""
    if device.type == "cuda":
        torch.cuda.synchronize()


def peak_mb(loop: Loop) -> int:
    """Peak GPU memory during 30 steps."""
    if loop.batch.device.type != "cuda":
        return 0
    torch.cuda.reset_peak_memory_stats()
    loop.window(30)
    return round(float(torch.cuda.max_memory_allocated()) / 1e6)


def figures(device: torch.device, size: tuple[int, int, int], pairs: int, steps: int) -> dict[str, Any]:
    """Measure one size of model."""
    bare_mb = peak_mb(Loop(device, size, ""))
    with tempfile.TemporaryDirectory() as folder:
        syncer, address = start_syncer(Path(folder) / "run", steps=10**7, learners=1)
        joined = Loop(device, size, address)
        joined.window(WARMUP_STEPS)
        joined.syncs = 0
        peak = peak_mb(joined)
        bare = Loop(device, size, "")
        bare.window(5)
        ratios = []
        for pair in range(pairs):
            order = (bare, joined) if pair % 2 else (joined, bare)
            spent = {loop is joined: loop.window(steps) for loop in order}
            ratios.append(spent[True] / spent[False] - 1)
        assert joined.learner is not None
        timings, trained = joined.learner.timings, joined.learner.steps
        joined.learner.close()
        syncer.terminate()
        syncer.wait()
    median, low, high = median_interval(ratios)
    parameters = sum(p.numel() for p in bare.model.parameters())
    return {
        "parameters": parameters,
        "overhead": round(median, 4),
        "interval": [round(low, 4), round(high, 4)],
        "syncs": f"{joined.syncs} of {trained - WARMUP_STEPS} steps",
        "step_ms": {cause: round(ns / trained / 1e6, 3) for cause, ns in timings.items() if "max" not in cause},
        "peak_mb": {"bare": bare_mb, "joined": peak},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", default="cuda", choices=("cuda", "cpu"))
    parser.add_argument("--pairs", type=int, default=8, help="windows measured with and without Atoll")
    parser.add_argument("--steps", type=int, default=24, help="steps per window; 24 include every fragment once")
    args = parser.parse_args()
    if args.device == "cuda" and not torch.cuda.is_available():
        parser.exit(2, "gpu.py: torch finds no GPU; use --device cpu to try the script with a tiny model\n")
    if min(args.pairs, args.steps) < 1:
        parser.exit(2, f"gpu.py: pairs={args.pairs} and steps={args.steps} must be at least 1\n")
    device = torch.device(args.device, 0 if args.device == "cuda" else None)
    found = circumstances() | {"device": torch.cuda.get_device_name() if args.device == "cuda" else "cpu"}
    found["unequal_bytes"] = unequal_bytes(device)
    write("gpu", found)
    for name, size in (SIZES if args.device == "cuda" else TRY).items():
        found[name] = figures(device, size, args.pairs, args.steps)
        write("gpu", found)


if __name__ == "__main__":
    main()
