"""`atoll eval`: evaluates a run's checkpoints with a command of the user's. Nothing in the run waits for it.

The command gets a model's file, or a large model's folder, as its last argument and prints a number as its last word.
"""

from __future__ import annotations

import contextlib
import math
import os
import resource
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.common.atomic_files import claim, is_claimed
from atoll.common.bucket import Location, local_folder, poll_s
from atoll.errors import ConfigError, DamagedError, NothingMergedError, OvertakenError, RunError, SyncerGoneError
from atoll.launcher.child import start_kept
from atoll.protocol.bulk_messages import Observed
from atoll.protocol.config import NO_LENGTH
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.merged_model import MergedModel, MergedReader, hash_of, write_merged
from atoll.storage.checkpoints.reader import candidate, keep_best, read_best
from atoll.storage.directory.run_directory import EVALUATED_FOLDER
from atoll.storage.logs.evaluations import EvalLine, append_eval
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.model_writer import copy_model
from atoll.storage.models.weight_files import BEST_FILE
from atoll.storage.tape.records import BEST, Checkpoint

POLL_S = 1.0
REST_FACTOR = 10
"""By default, the next evaluation waits for this many times the duration of the last one."""
FAILURES_MAX = 2
GRACE_S = 5.0
"""Time that an interrupted command has to clean up."""
COPIED_BYTES_MAX = 10**9
"""In a bucket, a larger checkpoint is copied only if it is the best. The syncer replaces such ones slowly."""


@dataclass
class Evaluator:
    """The user's command. every_s: time from one start to the next. warn: prints a line to stderr."""

    command: Sequence[str]
    every_s: float | None = None
    warn: Callable[[str], None] = print
    _failures_left: int = 0

    def evaluate(
        self, model: MergedModel, path: Path, model_hash: str, at: Checkpoint | Observed | None
    ) -> EvalLine | None:
        """Run the command for one model, and print its result. None: it has failed, but it has recently worked.

        at: gives the model's point in the run; None if that is only known to be the end.
        Raises ConfigError if it fails at first, for the final model, or too often in a row.
        """
        progress, length = (at.progress, at.length) if at else (1.0, NO_LENGTH)
        print(f"evaluating the model of slot {model.slot}", flush=True)
        try:
            loss, cpu_s = self._run(path)
        except ConfigError as error:
            if not self._failures_left or progress >= 1:
                raise
            self._failures_left -= 1
            self.warn(f"the model of slot {model.slot} has no result: {error}")
            return None
        self._failures_left = FAILURES_MAX
        line = EvalLine(slot=model.slot, progress=progress, length=length, loss=loss, cpu_s=cpu_s, hash=model_hash)
        print(f"evaluation: {line}" if at else f"evaluation: {loss:g} at the end (slot {model.slot})", flush=True)
        return line

    def _run(self, path: Path) -> tuple[float, float]:
        """Return the command's number and its CPU time in seconds."""
        before, name = resource.getrusage(resource.RUSAGE_CHILDREN), f"the evaluation {' '.join(self.command)!r:.200}"
        status, output = _run_kept([*self.command, str(path)])
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        if status:
            raise ConfigError(f"{name} ended with status {status}; see its output")
        if not math.isfinite(loss := value_in(output)):
            raise ConfigError(f"{name} must print a finite number last, not {output[-60:].strip()!r}")
        return loss, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    def rest_s(self, started_s: float) -> float:
        """Return the time until the next evaluation. started_s: the start of the last one, by time.monotonic()."""
        duration_s = time.monotonic() - started_s
        return REST_FACTOR * duration_s if self.every_s is None else max(0.0, self.every_s - duration_s)


def _run_kept(command: Sequence[str]) -> tuple[int, str]:
    """Return a command's exit status and output. However this process ends, no rank of the command keeps its GPU."""
    process, pipe = start_kept(command, GRACE_S, stdout=subprocess.PIPE)
    try:
        output = process.communicate()[0]
    finally:
        os.close(pipe)
        process.wait()
    return process.returncode, output.decode(errors="replace")


def value_in(output: str) -> float:
    """Return the last word of the command's output as a number; NaN if it is none."""
    words = output.split()
    try:
        return float(words[-1]) if words else math.nan
    except ValueError:
        return math.nan


# ------------------------------------------------------------ with the run's store


def follow_store(run: Location, evaluator: Evaluator) -> None:
    """Evaluate the newest checkpoint again and again, and the final model at the end."""
    reader, due_s, ended, evaluated = MergedReader(run), 0.0, False, ""
    with _own_folder(run):
        while not ended:
            with contextlib.suppress(BlockingIOError):  # the syncer reports what is wrong with the store
                is_final, started_s = reader.ended, time.monotonic()
                with contextlib.suppress(NothingMergedError, FileNotFoundError):  # the syncer may remove a checkpoint
                    newest = reader.checkpoints()[-1]
                    if newest.name != evaluated and (is_final or (newest.slot and started_s >= due_s)):
                        evaluate_checkpoint(run, reader, newest, evaluator, final=is_final)
                        evaluated, due_s = newest.name, time.monotonic() + evaluator.rest_s(started_s)
                ended = is_final
            time.sleep(0.0 if ended else poll_s(run, POLL_S))


@contextlib.contextmanager
def _own_folder(run: Location) -> Iterator[None]:
    """Raise RunError if another evaluation of this run uses this machine's folder."""
    (logs := local_folder(run) / "logs").mkdir(parents=True, exist_ok=True)
    with (logs / "eval.lock").open("w") as lock:
        if not claim(lock.fileno()):
            raise RunError(f"the run in {run} is already being evaluated on this machine; stop that `atoll eval` first")
        yield


def evaluate_checkpoint(
    run: Location, reader: MergedReader, checkpoint: Checkpoint, evaluator: Evaluator, *, final: bool
) -> None:
    """Evaluate a checkpoint, and record the result. If it is the best so far, keep the checkpoint and its model."""
    final_model, folder = final_model_of(run) if final else None, local_folder(run) / EVALUATED_FOLDER
    shutil.rmtree(folder, ignore_errors=True)  # a killed evaluation may have left this folder
    folder.mkdir()
    copies = isinstance(run, Path) or checkpoint.size_bytes <= COPIED_BYTES_MAX
    try:
        with candidate(run, checkpoint) if copies else contextlib.nullcontext(checkpoint) as saved:
            model = reader.model_at(saved)
            written = (final_model, hash_of(model)) if isinstance(final_model, Path) else write_merged(folder, model)
            if (line := evaluator.evaluate(model, *written, saved)) is not None:
                with contextlib.suppress(FileNotFoundError):  # the syncer has removed the checkpoint meanwhile
                    _keep_if_best(run, replace(saved, loss=line.loss), written[0])
                append_eval(run, line)
    except DamagedError as error:
        evaluator.warn(f"the checkpoint of slot {checkpoint.slot} is skipped: {error.damage}")
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _keep_if_best(run: Location, saved: Checkpoint, model: Path) -> None:
    """Keep a model and its checkpoint unless an earlier one has a lower number."""
    best = read_best(run)
    if best is None or best.loss is None or saved.loss is None or saved.loss <= best.loss:
        with contextlib.nullcontext(saved) if saved.kind == BEST else candidate(run, saved) as kept:
            copy_model(model, run / "model" / BEST_FILE)
            keep_best(run, kept)


# ------------------------------------------------------------ with a ticket


@contextlib.contextmanager
def _scratch() -> Iterator[Path]:
    """Yield a folder in the current one, because /tmp may be small. Remove those of killed evaluations."""
    for lock in Path().glob(".eval-*/lock"):
        if not is_claimed(lock):
            shutil.rmtree(lock.parent, ignore_errors=True)
    with TemporaryDirectory(prefix=".eval-", dir=Path.cwd()) as folder, Path(folder, "new").open("w") as file:
        claim(file.fileno())
        Path(folder, "new").rename(Path(folder, "lock"))  # nobody may see it unlocked
        yield Path(folder)


class RemoteEvaluation:
    """Downloads each model when the syncer saves it as a checkpoint, so that a rollback can choose that one."""

    def __init__(self, source: str, evaluator: Evaluator) -> None:
        from atoll.monitor.remote_model import NetworkReader
        from atoll.monitor.run_watch import RunWatch

        self._evaluator = evaluator
        self._reader, self._watch = NetworkReader(source, Path.cwd()), RunWatch(source, joins=False)
        self._unsent: list[EvalLine] = []
        self._versions: list[Version] = []
        self._due_s = 0.0
        self._may_report = True

    def follow(self) -> None:
        """Evaluate until the run is over. Raises JoinError if the syncer refuses, or has never answered."""
        problem = ""
        while True:
            try:
                if self._evaluate_next():
                    break
                problem = ""
            except (NothingMergedError, OvertakenError, SyncerGoneError) as error:
                if not self._reader.run_id:
                    raise
                if self._watch.over:
                    break
                if not problem:
                    self._evaluator.warn(f"{(problem := str(error)).partition('; ')[0]}; waiting")
                time.sleep(POLL_S)
        if self._may_report:
            for line in self._unsent:
                self._evaluator.warn(f"the run ended before the result of slot {line.slot} could be recorded")
            self._evaluator.warn("to evaluate the final model, give `atoll eval` the run's directory or bucket")

    def _evaluate_next(self) -> bool:
        """Return whether that was the final model."""
        self._report()
        wait_s = max(0.0, self._due_s - time.monotonic())
        model, over = self._reader.read(wait_s, self._is_known, at_checkpoint=bool(self._versions))
        if model is not None:
            started_s, at = time.monotonic(), self._reader.at_download
            with _scratch() as folder:
                self._unsent += filter(None, [self._evaluator.evaluate(model, *write_merged(folder, model), at)])
            self._versions, self._due_s = [*model.versions], time.monotonic() + self._evaluator.rest_s(started_s)
        return over

    def _is_known(self, _: str, versions: list[Version]) -> bool:
        if not any(each.n for each in versions):  # nothing is merged yet
            self._versions = versions
        return versions == self._versions

    def _report(self) -> None:
        while self._unsent:
            if self._may_report and not self._reader.report(self._unsent[0]):
                self._may_report = False
                self._evaluator.warn("this ticket is read-only, so the results are only printed")
            del self._unsent[0]
