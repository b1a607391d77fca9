"""`atoll run --eval COMMAND`: evaluates the checkpoints beside the run with a command of the user's.

The command gets a model's file, or a large model's folder, as its last argument and prints a number as its last word.
Nothing in the run waits for it. The model with the lowest number is kept as model/best.safetensors (or model/best/),
and as a checkpoint that `atoll rollback` can return to.
Started as `python -m atoll.launcher.evaluation RUN COMMAND...`.
"""

from __future__ import annotations

import contextlib
import math
import os
import resource
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

from atoll.common.bucket import Location, local_folder, location_of
from atoll.common.stdio import settle
from atoll.errors import AtollError, ConfigError, NothingMergedError
from atoll.storage.checkpoints.merged_model import MergedReader, hash_of, write_merged
from atoll.storage.checkpoints.reader import candidate, keep_best, read_best
from atoll.storage.directory.run_directory import EVALUATED_FOLDER
from atoll.storage.logs.evaluations import EvalLine, append_eval
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.model_writer import copy_model
from atoll.storage.models.weight_files import BEST_FILE
from atoll.storage.tape.records import Checkpoint

NICE = 10
POLL_S = 1.0
REST_FACTOR = 10
"""After an evaluation, the next one waits for this many times its duration."""


def value_in(output: str) -> float:
    """Return the last word of the command's output as a number; NaN if it is none."""
    words = output.split()
    try:
        return float(words[-1]) if words else math.nan
    except ValueError:
        return math.nan


def evaluate(command: list[str], model: Path) -> tuple[float, float]:
    """Run the command for one model file. Returns its number and its CPU time in seconds."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    try:
        done = subprocess.run([*command, os.fspath(model)], stdout=subprocess.PIPE, text=True, errors="replace")
    except OSError as error:
        raise ConfigError(f"--eval {' '.join(command)!r} cannot be started: {error.strerror}") from error
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        raise ConfigError(f"--eval {' '.join(command)!r} ended with status {done.returncode}; its output is above")
    value = value_in(done.stdout)
    if not math.isfinite(value):
        raise ConfigError(f"--eval {' '.join(command)!r} must print a number last, not {done.stdout[-60:].strip()!r}")
    return value, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def follow(run_dir: Location, command: list[str]) -> None:
    """Evaluate the newest checkpoint again and again, and the final model at the end."""
    reader, evaluated, due_s, ended = MergedReader(run_dir), 0, 0.0, False
    while not ended:
        ended, started_s = reader.ended, time.monotonic()
        if not ended and started_s < due_s:
            time.sleep(POLL_S)
            continue
        with contextlib.suppress(NothingMergedError, FileNotFoundError):  # the syncer may remove a checkpoint
            newest = reader.checkpoints()[-1]
            if newest.slot > evaluated:
                _evaluate_checkpoint(run_dir, reader, newest, command, final=ended)
                evaluated = newest.slot
        due_s = started_s + max(POLL_S, (1 + REST_FACTOR) * (time.monotonic() - started_s))


def _evaluate_checkpoint(
    run_dir: Location, reader: MergedReader, checkpoint: Checkpoint, command: list[str], *, final: bool
) -> None:
    final_model, folder = final_model_of(run_dir) if final else None, local_folder(run_dir) / EVALUATED_FOLDER
    shutil.rmtree(folder, ignore_errors=True)  # a killed evaluation may have left this folder
    folder.mkdir()
    try:
        with candidate(run_dir, checkpoint) as saved:
            model = reader.model_at(saved)
            if isinstance(final_model, Path):
                path, model_hash = final_model, hash_of(model)
            else:
                path, model_hash = write_merged(folder, model)
            loss, cpu_s = evaluate(command, path)
            _keep_if_best(run_dir, replace(saved, loss=loss), path)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    append_eval(run_dir, EvalLine(slot=model.slot, loss=loss, cpu_s=cpu_s, hash=model_hash))
    print(f"slot {model.slot}: {loss:g}", flush=True)


def _keep_if_best(run_dir: Location, saved: Checkpoint, model: Path) -> None:
    """Keep a model and its checkpoint unless an earlier one has a lower number."""
    best = read_best(run_dir)
    if best is None or best.loss is None or saved.loss is None or saved.loss <= best.loss:
        copy_model(model, run_dir / "model" / BEST_FILE)
        keep_best(run_dir, saved)


def main(argv: list[str]) -> int:
    """Return 0 when the run is over."""
    settle(lasting=True)
    os.nice(NICE)
    try:
        follow(location_of(argv[1]), argv[2:])
    except (AtollError, OSError) as error:
        print(f"atoll: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv))
