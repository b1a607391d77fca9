"""The short runs of `atoll doctor --train`. Their script is testing/trial_script.py."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import ml_dtypes  # noqa: F401  (it lets numpy read bf16)
import numpy as np
from safetensors.numpy import load_file

from atoll.common.python_process import atoll_command
from atoll.errors import RunError, is_installed
from atoll.launcher.environment import gpus_of, variables_selecting
from atoll.monitor.view.reader import fold_run
from atoll.protocol.ticket import JOIN

MODES = {"bf16": "with a kill and a slow evaluation", "fp16": "with an overflow", "compiled": "with torch.compile"}
"""Modes with two learners of one rank. Any other mode has one learner of two ranks."""
KILLS = {"bf16": 1}
TIMEOUT_S = 600
LOSS_MAX = 3.5
"""Guessing gives a loss of 4.16."""
MIB = 2**20


def available_modes() -> list[str]:
    """Return the modes that this machine's devices and libraries allow."""
    modes = list(MODES)
    if len(gpus_of(os.environ).names) > 1:
        modes += ["DDP", "FSDP2"]
        if all(map(is_installed, ("transformers", "accelerate", "deepspeed"))):
            modes.append("ZeRO-3")
    return modes


def trial_run(mode: str) -> str:
    """Train in a temporary folder, and describe the result. Raises RunError if anything is wrong with it."""
    learners = 2 if mode in MODES else 1
    torchrun = [] if mode in MODES else ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    script = [sys.executable, *torchrun, "-m", "atoll.testing.trial_script", mode, str(learners)]
    with tempfile.TemporaryDirectory(prefix="atoll-doctor-", ignore_cleanup_errors=True) as folder:
        result = checked_run(script, Path(folder), learners, kills=KILLS.get(mode, 0))
    return f"{MODES.get(mode, 'on two ranks')}: {result}"


def checked_run(script: list[str], folder: Path, learners: int, *, kills: int = 0) -> str:
    """Run a script that trains the trial's model in this folder, and describe the result. Raises RunError."""
    first_two_gpus = gpus_of(os.environ).names[:2]
    environ = os.environ | variables_selecting(os.environ, first_two_gpus)
    environ.pop(JOIN, None)
    options = ["--run", "run", "--listen", "127.0.0.1:0", "--set", "interval=8", f"--learners={learners}"]
    command = atoll_command("run", *options, "--", *script)
    try:
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise RunError(f"it did not end in {TIMEOUT_S} s") from None
    _check_restarts(done, folder, planned_sessions=learners + kills)
    return _check_result(folder, learners)


def _check_restarts(done: subprocess.CompletedProcess[str], folder: Path, planned_sessions: int) -> None:
    """Raise RunError if the run has failed, or has restarted a process for any reason but the planned kill."""
    if done.returncode == 0:
        view = fold_run(folder / "run")
        if len(view.sessions) <= planned_sessions and not view.lifecycle.syncer_restarts:
            return
    lines = (done.stdout + done.stderr).splitlines()
    crashes = [line for line in lines if "restarting it" in line and "SIGKILL" not in line]
    explanations = crashes or lines or [f"exit status {done.returncode}"]
    raise RunError(explanations[-1])


def _check_result(folder: Path, learners: int) -> str:
    """Check that the model has learned and that every learner has saved it. Return a description of the run."""
    merged = load_file(folder / "run/model/model.safetensors")
    for name in ("l1", "l2")[:learners]:
        path = folder / "out" / name / "model.safetensors"
        saved = load_file(path) if path.exists() else {}
        if not all(key in saved and np.allclose(saved[key].astype(float), merged[key], rtol=2**-7) for key in merged):
            raise RunError(f"learner {name} has not saved the merged model")
    loss = _loss(merged)
    if not loss < LOSS_MAX:  # NaN fails too.
        raise RunError(f"the merged model's loss is {loss:.2f}, but should have fallen below {LOSS_MAX}")
    costs = json.loads((folder / "out/l1/figures.json").read_text())
    return (
        f"loss {loss:.2f}, equal models; {costs['step'] / 1e6:.1f} ms per step in Atoll, "
        f"{(costs['capture'] + costs['apply']) / 1e6:.1f} ms for copies, "
        f"{costs.get('ranks', 0) / 1e6:.1f} ms waiting for ranks; "
        f"{costs['peak_bytes'] / MIB:.1f} MiB on the GPU, {costs['pinned_bytes'] / MIB:.1f} MiB pinned"
    )


def _loss(weights: dict[str, np.ndarray]) -> float:
    """Evaluate the script's model. The learners' own loss could fall even if none of their work were merged."""
    hidden = np.tanh(weights["embed.weight"] @ weights["layers.0.weight"].T + weights["layers.0.bias"])
    logits = hidden @ weights["layers.2.weight"].T + weights["layers.2.bias"]
    target_logits = np.fliplr(logits).diagonal()  # The script maps the i-th token to the i-th from the end.
    cross_entropy = np.logaddexp.reduce(logits, axis=1) - target_logits
    return float(np.mean(cross_entropy))
