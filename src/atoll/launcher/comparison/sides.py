"""Trains one side of a comparison with `atoll run`, and measures its result."""

import hashlib
import json
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np

from atoll.common.files.bucket import is_present
from atoll.common.python_process import atoll_command
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError, RunError
from atoll.launcher.comparison.report import Result
from atoll.launcher.eval.evaluator import Evaluator
from atoll.monitor.view.reader import TapeFollower, fold_run
from atoll.storage.directory.run_directory import SUMMARY_FILE, owner_of
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.weight_files import open_weights
from atoll.storage.tape.records import ReportLine

PROGRESS_EVERY_S = 15.0


class Side(NamedTuple):
    """One run of a comparison."""

    seed: int
    sites: int
    arguments: tuple[str, ...]
    """Its options for `atoll run`, followed by the training command."""

    def __str__(self) -> str:
        return f"seed {self.seed}, {'alone' if self.sites == 1 else f'{self.sites} sites'}"

    def run_in(self, folder: Path) -> Path:
        """Return its run. The name depends on the arguments, so only an equal side continues or reuses it."""
        digest = hashlib.sha256(repr(self.arguments).encode()).hexdigest()[:8]
        return folder / f"seed{self.seed}-sites{self.sites}-{digest}"


def train(side: Side, run: Path) -> None:
    """Train a side to its end, unless it is there already. Raises RunError if it fails."""
    if _is_over(run):
        print(f"{side}: finished earlier; if you have edited the recipe since, delete {run}", flush=True)
        return
    print(f"{side}: trains in {run}", flush=True)
    words = ("--run", str(run), "--learners", str(side.sites), "--listen", "127.0.0.1:0", "--quiet", *side.arguments)
    with subprocess.Popen(atoll_command("run", *words), stdout=subprocess.DEVNULL) as process:
        try:
            _show_progress(side, run, process)
        finally:
            process.terminate()
            process.wait()  # After Ctrl-C, the run saves its work first.
    if not _is_over(run):
        raise RunError(
            f"{side} has ended with status {process.returncode} before its run was over; fix the cause above or in "
            f"{run / 'logs'}, and repeat the command, which keeps the finished sides"
        )


def _is_over(run: Path) -> bool:
    return owner_of(run) is not None and is_present(run / SUMMARY_FILE) and StoredRun(run).is_over()


def _show_progress(side: Side, run: Path, process: subprocess.Popen[bytes]) -> None:
    while True:
        with suppress(subprocess.TimeoutExpired):
            process.wait(PROGRESS_EVERY_S)
            return
        with suppress(RunError):  # No learner has joined yet.
            print(f"{side}: {fold_run(run).timeline.progress:.0%}", flush=True)


def measure(side: Side, run: Path, evaluation: Sequence[str] | None) -> Result:
    """Return the result of a finished side. Raises an AtollError if it has no loss."""
    view = fold_run(run)
    model = final_model_of(run)
    if not isinstance(model, Path):
        raise RunError(f"{side} has no model in {run}; delete that folder, and repeat the command")
    summary = json.loads((run / SUMMARY_FILE).read_bytes())
    loss = summary["train_loss"]
    if evaluation is not None:
        score = Evaluator(evaluation).evaluate(view.progress.closed_slot, model, lambda _: None, is_final=True)
        loss = None if score is None else score.loss
    if loss is None:
        raise ConfigError("the script reports no loss; give --eval, or pass loss= to learner.step")
    print(f"{side}: loss {loss:.4f}", flush=True)
    return Result(
        loss=loss,
        tokens=round(summary["tokens"]["merged"]),
        plan=view.plan,
        merge="" if view.config is None else view.config.merge,
        site_changes=tuple(view.site_changes),
        problems=tuple(problem["text"] for problem in summary["problems"]),
        delay_steps=_mean_delay_steps(run),
        norms=_norms(model),
    )


def _mean_delay_steps(run: Path) -> float | None:
    reports = (record for record in TapeFollower(run).records() if isinstance(record, ReportLine))
    delays = [sum(report.delay) for report in reports if report.delay is not None]
    return fmean(delays) if delays else None


def _norms(model: Path) -> dict[str, float]:
    with open_weights(model) as weights:
        floats = (name for name in weights.names() if weights.dtype(name) == "F32")
        return {name: float(np.linalg.norm(weights.get_tensor(name))) for name in floats}
