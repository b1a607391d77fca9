"""The short runs of `atoll doctor --train`. Their script is integrations/trial_script.py."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import ml_dtypes  # noqa: F401  (it lets numpy read bf16)
import numpy as np
from safetensors.numpy import load_file

from atoll.errors import RunError, is_installed
from atoll.launcher.environment import gpus_of, selecting
from atoll.launcher.processes import atoll_command
from atoll.protocol.ticket import JOIN

MODES = {"bf16": "with a kill and a slow evaluation", "fp16": "with an overflow", "compiled": "with torch.compile"}
"""Modes with two learners of one rank. Any other mode has one learner of two ranks."""
TIMEOUT_S = 600
LOSS_MAX = 3.5
"""Guessing gives a loss of 4.16."""
MIB = 2**20


def modes_here() -> list[str]:
    """Return the modes that this machine's devices and libraries allow."""
    has_ranks = len(gpus_of(os.environ).names) > 1 and is_installed("transformers") and is_installed("accelerate")
    return [*MODES, *["DDP", "FSDP2", *["ZeRO-3"] * is_installed("deepspeed")] * has_ranks]


def trial_run(mode: str) -> str:
    """Train in a temporary folder, and describe the result. Raises RunError if anything is wrong with it."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    learners, launcher = (2, []) if mode in MODES else (1, torchrun)
    run = atoll_command(
        "run", "--run", "run", "--listen", "127.0.0.1:0", "--set", "interval=8", f"--learners={learners}"
    )
    script = [sys.executable, *launcher, "-m", "atoll.integrations.trial_script", mode, str(learners)]
    environ = os.environ | selecting(os.environ, gpus_of(os.environ).names[:2])
    environ.pop(JOIN, None)
    with tempfile.TemporaryDirectory(prefix="atoll-doctor-", ignore_cleanup_errors=True) as folder:
        try:
            done = subprocess.run(
                [*run, "--", *script], cwd=folder, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S
            )
        except subprocess.TimeoutExpired:
            raise RunError(f"it did not end in {TIMEOUT_S} s") from None
        lines = (done.stdout + done.stderr).splitlines() or [f"exit status {done.returncode}"]
        crashes = [line for line in lines if "restarting it" in line and "SIGKILL" not in line]
        if done.returncode or crashes:
            raise RunError((crashes or lines)[-1])
        return f"{MODES.get(mode, 'on two ranks')}: {_judge(Path(folder), learners)}"


def _judge(folder: Path, learners: int) -> str:
    merged = load_file(folder / "run/model/model.safetensors")
    for name in ("l1", "l2")[:learners]:
        saved = load_file(path) if (path := folder / "out" / name / "model.safetensors").exists() else {}
        if not all(key in saved and np.allclose(saved[key].astype(float), merged[key], rtol=2**-7) for key in merged):
            raise RunError(f"learner {name} has not saved the merged model")
    if not (loss := _loss(merged)) < LOSS_MAX:
        raise RunError(f"the merged model's loss is {loss:.2f}, but should have fallen below {LOSS_MAX}")
    found = json.loads((folder / "out/l1/figures.json").read_text())
    return (
        f"loss {loss:.2f}, equal models; {found['step'] / 1e6:.1f} ms per step in Atoll, "
        f"{(found['capture'] + found['apply']) / 1e6:.1f} ms for copies, "
        f"{found.get('ranks', 0) / 1e6:.1f} ms waiting for ranks; "
        f"{found['peak_bytes'] / MIB:.1f} MiB on the GPU, {found['pinned_bytes'] / MIB:.1f} MiB pinned"
    )


def _loss(weights: dict[str, np.ndarray]) -> float:
    """Evaluate the script's model. The learners' own loss could fall even if none of their work were merged."""
    hidden = np.tanh(weights["embed.weight"] @ weights["layers.0.weight"].T + weights["layers.0.bias"])
    logits = hidden @ weights["layers.2.weight"].T + weights["layers.2.bias"]
    return float(np.mean(np.logaddexp.reduce(logits, axis=1) - np.fliplr(logits).diagonal()))
