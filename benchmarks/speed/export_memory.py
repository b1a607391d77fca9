"""Peak memory and time of `atoll export`: from a live syncer, from the run's directory, and with --like.

    python -m benchmarks.speed.export_memory
    python -m benchmarks.speed.export_memory --millions 100 --like

The model is a Llama of about that many parameters, in 24 fragments. A stand-in for a learner uploads version 0. A
billion parameters need 16 GB of memory and 24 GB of disk space.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from atoll.errors import NothingMergedError
from atoll.learner.pytorch.names import specs_of
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.tensors.layout import make_layout
from benchmarks.common import circumstances, write
from benchmarks.speed.large import FRAGMENTS
from benchmarks.speed.players import WatchedSyncer, play

LAYERS = 24
MEASURING_SCRIPT = """
import sys
from atoll.cli.main import main
status = main(sys.argv[1:])
print(open("/proc/self/status").read().split("VmHWM:")[1].split()[0])
sys.exit(status)
"""
"""Runs a command and prints its peak memory in KiB. `ru_maxrss` would include the memory of this process."""


def config_of(millions: int) -> Any:
    """Return the configuration of a Llama with 16 * width**2 parameters per layer."""
    width = 32 * max(1, round((millions * 1e6 / LAYERS / 16) ** 0.5 / 32))
    sizes = {"hidden_size": width, "intermediate_size": 4 * width, "num_attention_heads": width // 32}
    return LlamaConfig(vocab_size=1024, num_hidden_layers=LAYERS, **sizes)


def export(target: Path, *words: object, **environ: str) -> dict[str, float]:
    """Run `atoll export`, and delete its files."""
    started_s = time.perf_counter()
    command = [sys.executable, "-c", MEASURING_SCRIPT, "export", *map(str, words), "--to", str(target)]
    done = subprocess.run(command, stdout=subprocess.PIPE, env=os.environ | environ, check=True)
    peak_kib = int(done.stdout.split()[-1])
    seconds = time.perf_counter() - started_s
    shutil.rmtree(target)
    return {"peak_gb": round(peak_kib * 1024 / 1e9, 2), "seconds": round(seconds, 1)}


def wait_for_checkpoint(run: Path, syncer: WatchedSyncer) -> None:
    while syncer.popen.poll() is None:
        with suppress(NothingMergedError):
            MergedReader(run).checkpoints()
            return
        time.sleep(0.5)


def measure(millions: int, folder: Path, *, like: bool) -> dict[str, Any]:
    with torch.device("meta"):
        model = LlamaForCausalLM(config_of(millions))
    layout = make_layout(specs_of(model), FRAGMENTS)
    run = folder / "run"
    target = folder / "to"
    figures: dict[str, Any] = {"values": layout.size}
    words = ["--steps", str(10**6), "--set", f"fragments={FRAGMENTS}", "--set", f"interval={FRAGMENTS}"]
    words += ["--set", "bits=16"]
    syncer = WatchedSyncer(run, words)
    try:
        play(syncer.ticket, ["p0"], layout, 1)
        wait_for_checkpoint(run, syncer)
        figures["syncer"] = export(target, ATOLL_JOIN=syncer.ticket)
    finally:
        syncer.end()
    figures["directory"] = export(target, run)
    if like:
        model.to(torch.bfloat16).to_empty(device="cpu").save_pretrained(folder / "like")
        figures["like"] = export(target, run, "--like", folder / "like")
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--millions", type=int, default=1000)
    parser.add_argument("--like", action="store_true")
    parser.add_argument("--dir", type=Path, default=Path("runs"))
    args = parser.parse_args()
    args.dir.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.dir) as name:
        write("export_memory", {**circumstances(), **measure(args.millions, Path(name), like=args.like)})


if __name__ == "__main__":
    main()
