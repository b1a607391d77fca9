"""Measure a learner on your GPUs. `atoll doctor` checks that their copies are correct.

    python -m benchmarks.speed.gpu
    torchrun --nproc-per-node 2 -m benchmarks.speed.gpu     # one learner under FSDP2

overhead        extra time of a training loop with Atoll, at 100M and 1B parameters; goal: 1% at most
syncs           steps in which `learner.step` waited for the GPU or for an event, with a step log; goal: 0
peak_mb         peak GPU memory without Atoll, and with it from the join on

Results are written to benchmarks/out/gpu.json after each part. `--device cpu` tries the script with a tiny model.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import tempfile
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import atoll
from benchmarks.common import circumstances, median_interval, write
from benchmarks.speed.overhead import start_syncer

SIZES = {"100M": (1024, 12, 65_536), "1B": (2560, 19, 32_768)}
"""Width, layers, tokens per step."""
LEADS = os.environ.get("RANK", "0") == "0"
TRY = {"try": (64, 2, 64)}
VOCABULARY = 65_536
WARMUP_STEPS = 60
"""Steps before measuring. They include everything that happens only once."""


def stack(width: int, layers: int) -> nn.Module:
    """A model with about 8 * width^2 parameters per layer, and one embedding that is larger than a fragment."""
    blocks = [
        nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
        for _ in range(layers)
    ]
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks)


class Loop:
    """A training loop; without Atoll if `address` is empty."""

    def __init__(self, device: torch.device, size: tuple[int, int, int], address: str, logs: str | None = None) -> None:
        width, layers, self.tokens = size
        self.model = stack(width, layers).to(device)
        if dist.is_initialized():
            for module in (*self.model, self.model):
                fully_shard(module)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        self.batch = torch.randint(VOCABULARY, (self.tokens,), device=device)
        options = atoll.JoinOptions(step_log_dir=logs)
        self.learner = atoll.join(self.model, self.optimizer, address, options=options) if address else None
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


@contextlib.contextmanager
def watched(device: torch.device) -> Iterator[None]:
    """Warn whenever the CPU waits for the GPU within this block. Torch's own warning ignores events."""
    if device.type != "cuda":
        yield
        return
    synchronize = torch.cuda.Event.synchronize

    def warn_and_wait(event: Any) -> None:
        if not event.query():
            warnings.warn("waiting for an event", stacklevel=2)
        synchronize(event)

    torch.cuda.set_sync_debug_mode("warn")
    torch.cuda.Event.synchronize = warn_and_wait
    try:
        yield
    finally:
        torch.cuda.Event.synchronize = synchronize
        torch.cuda.set_sync_debug_mode("default")


def finish(device: torch.device) -> None:
    """Wait until the GPU has finished."""
    if device.type == "cuda":
        torch.cuda.synchronize()


def warm_up(device: torch.device, *arguments: Any) -> tuple[Loop, int]:
    """Return a loop after its first steps, and the peak GPU memory that it took in MB."""
    gc.collect()
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats()
    loop = Loop(device, *arguments)
    loop.window(WARMUP_STEPS)
    loop.syncs = 0
    return loop, round(float(torch.cuda.max_memory_allocated()) / 1e6) if device.type == "cuda" else 0


@contextlib.contextmanager
def serving(run: Path) -> Iterator[str]:
    """Yield the address of a syncer that rank 0 starts."""
    with contextlib.ExitStack() as stack:
        address = [""]
        if LEADS:
            syncer, address[0] = start_syncer(run, steps=10**7, learners=1)
            stack.enter_context(syncer)
            stack.callback(syncer.kill)
        if dist.is_initialized():
            dist.broadcast_object_list(address)
        yield address[0]


def figures(device: torch.device, size: tuple[int, int, int], pairs: int, steps: int) -> dict[str, Any]:
    """Measure one size of model."""
    bare_mb = warm_up(device, size, "")[1]
    with tempfile.TemporaryDirectory() as folder, serving(Path(folder) / "run") as address:
        joined, peak = warm_up(device, size, address, folder)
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
    device = torch.device(args.device, int(os.environ.get("LOCAL_RANK", "0")) if args.device == "cuda" else None)
    if device.type == "cuda":
        torch.cuda.set_device(device)
    if "RANK" in os.environ:
        dist.init_process_group()
    found = circumstances() | {"device": torch.cuda.get_device_name() if args.device == "cuda" else "cpu"}
    for name, size in (SIZES if args.device == "cuda" else TRY).items():
        found[name] = figures(device, size, args.pairs, args.steps)
        if LEADS:
            write("gpu", found)


if __name__ == "__main__":
    main()
