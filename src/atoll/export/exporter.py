"""Saves a run's merged model, once or at an interval.

Writes one file per slot, `model-<slot>.safetensors`, instead of replacing a single one: readers are not interrupted and
can refer to the exact model they used, and a bad model does not replace a good one. `--keep N` limits the disk space.
A model above 5 GB becomes the folder `model-<slot>`.
"""

import contextlib
import json
import os
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.common.files.atomic_files import remove_temporary_files
from atoll.common.files.bucket import is_present
from atoll.common.stdio import warn
from atoll.control.following import (
    ModelFeed,
    ModelRequest,
    ReadError,
    Reading,
    RunActivity,
    explain_read_error,
    follow_models,
)
from atoll.control.open_run import open_run
from atoll.errors import ConfigError, NothingMergedError, OvertakenError, RunError, SyncerGoneError
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.merged_model import MergedModel, MergedReader, newest_written
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.models.final_model import final_model_of, saved_versions

NO_MODEL_RETRY_S = 5.0
SUSPENDED_POLL_S = 2.0
OVERTAKEN_READS_MAX = 10
"""A single export gives up after the run has replaced its model during this many reads."""


def saved_model(source: str) -> Path | None:
    """Return a model that is already on the disk, or None if it must be read from the run.

    `source` may be a model's file or folder. It may also be a run that has saved its fp32 model at its end or at a
    pause, and has not trained since.
    """
    path = Path(source)
    if os.path.isfile(path):
        return path
    if not os.path.isdir(path):
        return None
    model = final_model_of(path)
    if not isinstance(model, Path):
        is_model_folder = not is_present(path / "run.toml") and any(path.glob("*.safetensors"))
        return path if is_model_folder else None
    is_stale = is_present(path / TAPE_FOLDER) and saved_versions(path / "model") != MergedReader(path).versions()
    return None if is_stale else model


def export_models(source: str, folder: ExportFolder, every_s: float | None, scratch: Path) -> None:
    """Save models of the run in `folder`. If none is written, no new directory remains."""
    feed = open_feed(source, scratch)
    existed = folder.path.exists()
    try:
        folder.path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"to={str(folder.path)!r} cannot be a directory ({error.strerror}); choose another") from error
    try:
        follow_models(feed, Exporter(feed, folder, every_s), warn)
    finally:
        if not existed:
            with contextlib.suppress(OSError):
                folder.path.rmdir()  # This fails if the directory has any files.


def open_feed(source: str, scratch: Path) -> ModelFeed:
    """Return the models of a directory, a bucket, a ticket or a syncer's address."""
    if os.path.isfile(source):
        raise ConfigError(f"{source!r} is a file; give a run's directory, or convert it with --like and no --every")
    return open_run(source).models(scratch)


class ModelId(NamedTuple):
    """The identity of a model, as it is stored in the metadata of an exported file."""

    run_id: str
    versions_json: str


class ExportFolder:
    """The folder of `--to`.

    Args:
        path: The folder, which may hold models of earlier exports.
        keep: How many of the models that this command saves are kept. None keeps all.
        write: Saves one model, and returns its path.
    """

    def __init__(self, path: Path, keep: int | None, write: Callable[[MergedModel], Path]) -> None:
        self.path = path
        self._keep = keep
        self._write = write
        self._written: list[Path] = []
        self.newest: ModelId | None = None
        found = newest_written(path)
        if found is not None:
            _, metadata = found
            self.newest = ModelId(metadata["run_id"], metadata["versions"])

    def has_model(self, run_id: str, versions: Sequence[Version]) -> bool:
        return self.newest == ModelId(run_id, json.dumps(versions))

    def save(self, model: MergedModel) -> None:
        """Save a model unless it is there already. Raises RunError if the folder belongs to another run."""
        if self.newest is not None and model.run_id != self.newest.run_id:
            raise RunError(
                f"{self.path} holds models of run {self.newest.run_id!r}, not {model.run_id!r}; choose another --to"
            )
        # The same model comes again if all newer checkpoints are damaged.
        if self.has_model(model.run_id, model.versions):
            return
        path = self._write(model)
        self.newest = ModelId(model.run_id, json.dumps(model.versions))
        for text in model.damage:
            warn(text)
        print(f"saved the model of slot {model.slot} to {path}", flush=True)
        if path not in self._written:
            self._written.append(path)
        self._delete_old_models()

    def _delete_old_models(self) -> None:
        while self._keep is not None and len(self._written) > self._keep:
            oldest = self._written.pop(0)
            if oldest.is_dir():
                shutil.rmtree(oldest)
            oldest.unlink(missing_ok=True)


class Exporter:
    """A `ModelConsumer` that saves one model, or with `every_s` one at that interval until the run is over."""

    def __init__(self, feed: ModelFeed, folder: ExportFolder, every_s: float | None) -> None:
        self._feed = feed
        self._folder = folder
        self._every_s = every_s
        self._wait_s = 0.0
        self._run_id: str | None = None
        """The run that the feed has served so far."""
        self._sleep_s = 0.0
        self._is_last_model = False
        self._overtaken_reads = 0

    def next_request(self) -> ModelRequest:
        remove_temporary_files(self._folder.path)
        return ModelRequest(sleep_s=self._sleep_s, wait_s=self._wait_s, is_current=self._folder.has_model)

    def consume(self, reading: Reading) -> bool:
        self._on_answer()
        self._is_last_model = reading.activity is RunActivity.OVER
        # The feed of a suspended run answers at once, whatever the wait.
        self._sleep_s = SUSPENDED_POLL_S if reading.activity is RunActivity.SUSPENDED else 0.0
        newest_before = self._folder.newest
        if reading.read is not None:
            reading.read(self._folder.save)
        if self._every_s is None and self._folder.newest == newest_before:
            print(f"no change: {self._folder.path} already has the newest model", flush=True)
        if reading.activity is RunActivity.OVER:
            print("the run is over", flush=True)
        if self._every_s is None:
            return False
        self._wait_s = self._every_s
        return True

    def recover(self, error: ReadError) -> bool:
        if isinstance(error, SyncerGoneError):
            self._recover_from_lost_syncer(error)
        elif isinstance(error, OSError):
            self._recover_from_storage_error(error)
        elif isinstance(error, OvertakenError) and self._every_s is None:
            self._count_overtaken_read()
        else:
            self._recover_without_model(error)
        return True

    def explain_wait(self, error: ReadError) -> str | None:
        """Explain the wait for a model or a syncer. Storage errors are printed with the time of their retry."""
        return None if isinstance(error, OSError) else explain_read_error(error)

    def _on_answer(self) -> None:
        """Record that the feed has answered. Raises RunError if its address now serves another run."""
        if self._run_id is not None and self._feed.run_id != self._run_id:
            raise RunError(
                f"{self._feed.name} now serves run {self._feed.run_id!r} instead of {self._run_id!r}; if that is over, "
                "its model is in model/ of its directory; export the new run to another --to"
            )
        self._run_id = self._feed.run_id

    def _count_overtaken_read(self) -> None:
        self._overtaken_reads += 1
        if self._overtaken_reads >= OVERTAKEN_READS_MAX:
            raise RunError(
                f"the model of {self._feed.name} changed during each of {OVERTAKEN_READS_MAX} reads; use a machine "
                "nearer to the run, or pause the run and export from its store"
            )

    def _recover_without_model(self, error: NothingMergedError | OvertakenError) -> None:
        self._on_answer()
        if isinstance(error, NothingMergedError) and self._feed.activity is RunActivity.OVER:
            raise RunError(
                f"the run in {self._feed.name} ended before anything was merged; there is no model"
            ) from None
        if self._every_s is None:
            raise RunError(f"{error}, or use --every") from error
        self._wait_s = min(self._every_s, NO_MODEL_RETRY_S)

    def _recover_from_lost_syncer(self, error: SyncerGoneError) -> None:
        has_never_answered = self._feed.run_id is None  # The address is then probably wrong.
        if has_never_answered or self._every_s is None:
            raise error
        if self._feed.activity is RunActivity.OVER:
            raise RunError(
                "the run ended before its final model was downloaded; export it from its directory or bucket"
            )
        self._wait_s = 0.0

    def _recover_from_storage_error(self, error: OSError) -> None:
        if isinstance(error, BlockingIOError):
            problem = f"the run cannot be read: {error.strerror}"
            fatal_text = f"{problem}; repeat the command once the store works"
            warning = f"{problem}; check your access to its store"
        else:
            warning = (
                f"the model cannot be written to {self._folder.path}: {error.strerror or error}; free some disk space"
            )
            fatal_text = f"{warning}, or give another --to"
        if self._every_s is None or self._is_last_model:
            raise RunError(fatal_text) from error
        warn(f"{warning}; trying again in {self._every_s:g} s")
        self._wait_s = self._every_s
