"""`atoll eval`: evaluates a run's checkpoints with a command of the user's. Nothing in the run waits for it."""

from __future__ import annotations

import contextlib
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from atoll.common.atomic_files import claim, is_claimed
from atoll.common.bucket import Location, local_folder, poll_s
from atoll.common.wait_notice import WaitNotice
from atoll.errors import DamagedError, JoinError, NothingMergedError, OvertakenError, RunError, SyncerGoneError
from atoll.launcher.evaluator import Evaluator, RecordFault, Score
from atoll.launcher.model_waits import NO_MODEL_YET, NO_SYNCER, explain_wait
from atoll.protocol.bulk_messages import Observed
from atoll.protocol.eval_faults import EvalFault, FaultKind
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.merged_model import MergedModel, MergedReader, hash_of, write_merged
from atoll.storage.checkpoints.reader import candidate, keep_best, read_best, remove_best
from atoll.storage.directory.run_directory import EVALUATED_FOLDER
from atoll.storage.logs.evaluations import EvalLine, ResetLine, append_eval, read_evals
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.model_writer import copy_model, remove_model
from atoll.storage.models.weight_files import BEST_FILE
from atoll.storage.tape.records import BEST, Checkpoint

POLL_S = 1.0
COPIED_BYTES_MAX = 10**9
"""In a bucket, a larger checkpoint is copied only if it is the best. The syncer replaces such ones slowly."""


def _announce(score: Score, slot: int, model_hash: str, at: Checkpoint | Observed | None) -> EvalLine:
    """Print a result, and return its line. at: the model's point in the run; None if it is only known to be the end."""
    line = EvalLine(slot=slot, loss=score.loss, cpu_s=score.cpu_s, hash=model_hash, progress=1.0)
    if at is None:
        print(f"evaluation: {score.loss:g} at the end (slot {slot})", flush=True)
        return line
    line = msgspec.structs.replace(line, progress=at.progress, length=at.length)
    print(f"evaluation: {line}", flush=True)
    return line


@contextlib.contextmanager
def _recording_storage_errors(slot: int, record_fault: RecordFault) -> Iterator[None]:
    """Show in the status that a full or unwritable disk ends the evaluation."""
    try:
        yield
    except (BlockingIOError, FileNotFoundError):
        raise  # These two are retried.
    except OSError:
        record_fault(EvalFault(slot, FaultKind.STORAGE, has_exited=True))
        raise


# ------------------------------------------------------------ with the run's store


class StoreEvaluation:
    """Evaluates the newest checkpoint again and again, and the final model at the end."""

    def __init__(self, run: Location, evaluator: Evaluator) -> None:
        self._run = run
        self._evaluator = evaluator
        self._reader = MergedReader(run)
        self._notice = WaitNotice(evaluator.warn)
        self._evaluated_name: str | None = None
        self._due_s = 0.0

    def follow(self) -> None:
        """Evaluate until the run is over."""
        with _own_folder(self._run):
            self._show_best()
            while not self._poll():
                time.sleep(poll_s(self._run, POLL_S))

    def _show_best(self) -> None:
        with contextlib.suppress(BlockingIOError):  # `_poll` reports a store that fails.
            best = min(read_evals(self._run), key=lambda line: line.loss, default=None)
            if best is not None:
                remedy = f"if your command now measures something else, use `atoll eval {self._run} --reset`"
                print(f"the best result so far is {best}; {remedy}", flush=True)

    def _poll(self) -> bool:
        """Return whether the run is over."""
        try:
            is_stopped = self._reader.over
            is_final = is_stopped and self._reader.ended
            has_model = self._evaluate_if_due(is_final=is_final)
        except BlockingIOError as error:
            self._notice.show(explain_wait(error), BlockingIOError)
            return False
        if is_final:
            return True
        if not has_model:
            self._notice.show(NO_MODEL_YET)
        elif is_stopped:
            self._notice.show(NO_SYNCER)
        else:
            self._notice.clear()
        return False

    def _evaluate_if_due(self, *, is_final: bool) -> bool:
        """Return whether the run has a model."""
        try:
            newest = self._reader.checkpoints()[-1]
        except (NothingMergedError, FileNotFoundError):
            return False
        started_s = time.monotonic()
        is_due = is_final or (newest.slot > 0 and started_s >= self._due_s)
        if is_due and newest.name != self._evaluated_name:
            self._evaluate(newest, is_final=is_final)
            self._evaluated_name = newest.name
            self._due_s = time.monotonic() + self._evaluator.rest_s(started_s)
        return True

    def _evaluate(self, checkpoint: Checkpoint, *, is_final: bool) -> None:
        try:
            with _recording_storage_errors(checkpoint.slot, partial(append_eval, self._run)):
                evaluate_checkpoint(self._run, self._reader, checkpoint, self._evaluator, final=is_final)
        except FileNotFoundError:
            _skip_unreadable(self._run, self._reader, checkpoint, self._evaluator)


def _skip_unreadable(run: Location, reader: MergedReader, checkpoint: Checkpoint, evaluator: Evaluator) -> None:
    if checkpoint not in reader.checkpoints():
        return  # The syncer has just replaced it.
    fault = EvalFault(checkpoint.slot, FaultKind.UNREADABLE)
    evaluator.warn(str(fault.as_problem()))
    append_eval(run, fault)


def reset_evaluations(run: Location) -> None:
    """Discard all results so far, and the best model that they have chosen. Raises OSError."""
    append_eval(run, ResetLine(time.time()))
    remove_best(run)
    remove_model(run / "model" / BEST_FILE)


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
    final_model = final_model_of(run) if final else None
    folder = local_folder(run) / EVALUATED_FOLDER
    shutil.rmtree(folder, ignore_errors=True)  # a killed evaluation may have left this folder
    folder.mkdir()
    copies = isinstance(run, Path) or checkpoint.size_bytes <= COPIED_BYTES_MAX
    try:
        with candidate(run, checkpoint) if copies else contextlib.nullcontext(checkpoint) as saved:
            model = reader.model_at(saved)
            written = (final_model, hash_of(model)) if isinstance(final_model, Path) else write_merged(folder, model)
            path, model_hash = written
            score = evaluator.evaluate(model.slot, path, partial(append_eval, run), is_final=final)
            if score is not None:
                line = _announce(score, model.slot, model_hash, saved)
                with contextlib.suppress(FileNotFoundError):  # the syncer has removed the checkpoint meanwhile
                    _keep_if_best(run, replace(saved, loss=line.loss), path)
                append_eval(run, line)
    except DamagedError as error:
        evaluator.warn(f"the checkpoint of slot {checkpoint.slot} is skipped: {error.damage}")
        _skip_unreadable(run, reader, checkpoint, evaluator)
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
        from atoll.monitor.remote.remote_model import NetworkReader
        from atoll.monitor.remote.run_watch import RunWatch

        self._evaluator = evaluator
        self._reader = NetworkReader(source, Path.cwd())
        self._watch = RunWatch(source, will_train=False)
        self._unsent: list[EvalLine | EvalFault] = []
        self._versions: list[Version] = []
        self._slot = 0
        self._due_s = 0.0
        self._may_report = True

    def follow(self) -> None:
        """Evaluate until the run is over. Raises JoinError if the syncer refuses, or has never answered."""
        notice = WaitNotice(self._evaluator.warn)
        while True:
            try:
                if self._evaluate_next():
                    break
                notice.clear()
            except (NothingMergedError, OvertakenError, SyncerGoneError) as error:
                if not self._reader.run_id:
                    raise
                if self._watch.is_over:
                    break
                notice.show(explain_wait(error), type(error))
                time.sleep(POLL_S)
        if self._may_report:
            for line in self._unsent:
                self._evaluator.warn(f"the run ended before the result of slot {line.slot} could be recorded")
            self._evaluator.warn("to evaluate the final model, give `atoll eval` the run's directory or bucket")

    def _evaluate_next(self) -> bool:
        """Return whether that was the final model."""
        self._report()
        wait_s = max(0.0, self._due_s - time.monotonic())
        if self._versions:
            print("waiting for a later checkpoint; `atoll status` shows whether the run makes progress", flush=True)
        with _recording_storage_errors(self._slot, self._record_fault):
            model, over = self._reader.read(wait_s, self._is_known, at_checkpoint=bool(self._versions))
            if model is not None:
                self._evaluate(model, is_final=over)
        return over

    def _evaluate(self, model: MergedModel, *, is_final: bool) -> None:
        started_s = time.monotonic()
        self._slot = model.slot
        with _scratch() as folder:
            written = write_merged(folder, model)
            score = self._evaluator.evaluate(model.slot, written.path, self._record_fault, is_final=is_final)
        if score is not None:
            self._unsent.append(_announce(score, model.slot, written.hash, self._reader.at_download))
        self._versions = list(model.versions)
        self._due_s = time.monotonic() + self._evaluator.rest_s(started_s)

    def _record_fault(self, fault: EvalFault) -> None:
        self._unsent.append(fault)
        with contextlib.suppress(JoinError):  # `_evaluate_next` tries again, and handles the error.
            self._report()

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
