"""`atoll export`.

Writes one file per slot, `model-<slot>.safetensors`, instead of replacing a single one: readers are not interrupted and
can refer to the exact model they used, and a bad model does not replace a good one. `--keep N` limits the disk space.
A model above 5 GB becomes the folder `model-<slot>`.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.cli.pretrained import Pretrained
from atoll.cli.run_source import run_source
from atoll.common.atomic_files import remove_asides
from atoll.common.bucket import Location, poll_s
from atoll.common.options import argument, option, required
from atoll.common.stdio import interrupted_by_signals
from atoll.common.units import interval_s, quantity
from atoll.common.wait_notice import WaitNotice
from atoll.errors import ConfigError, NothingMergedError, OvertakenError, RunError, SyncerGoneError
from atoll.launcher.model_waits import explain_wait
from atoll.storage.checkpoints.merged_model import MergedModel, MergedReader, newest_written, unused_name, write_merged
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.models.final_model import final_model_of, saved_versions

POLL_S = 0.5
GONE_S = 30.0
SOON_S = 5.0
"""Delay before retrying while there is no model."""


@dataclass(frozen=True, kw_only=True)
class Export:
    """Save the merged model of a run, in progress or finished, to model-<slot>.safetensors or a Hugging Face folder.

    \b
        atoll export runs/first --to models --every 10m --keep 3
        atoll export runs/first --to my-model --like distilgpt2
        atoll export runs/first --to my-model --like recipes:large

    During a run, the values are those that learners receive, in bf16 by default. A directory or bucket gives the
    newest checkpoint, and a syncer the newest merge. Exporting does not slow down the run.
    """

    source: str = argument(
        "Directory or bucket of the run, or address of its syncer; with --like, also a model's file or folder. "
        "Default: the ticket in ATOLL_JOIN.",
        "",
    )
    to: Path = required("Output directory; created if missing. With --like, it must be new.")
    every: str | None = option("Export at this interval, such as 30s, 10m or 2h, until the run is over.")
    keep: int | None = option("With --every: keep only this many of the models that this command saves.")
    like: str | None = option(
        "Write a folder for from_pretrained, with the configuration, tokenizer and frozen weights of this model: a "
        "folder, a name on the Hugging Face hub, or a recipe of torchtitan as MODULE:CONFIG. With --every, each model "
        "gets a subfolder."
    )
    shard_size: str = option("With --like: largest size of a weight file.", "5GB")


@dataclass(frozen=True, slots=True)
class Reading:
    """Result of one read."""

    read: Callable[[Callable[[MergedModel], None]], None] | None
    """Passes the model to a function, as `MergedReader.read` does. None if the model has not changed."""
    over: bool
    """Whether there will be no newer model."""
    broken_off: bool = False
    """Whether the syncer has stopped without ending the run."""

    @classmethod
    def of(cls, model: MergedModel, *, over: bool) -> Reading:
        """Return the reading of a model whose values were checked already."""
        return cls(lambda use: use(model), over)


ModelId = tuple[str, str]
"""Identity of the newest saved model: (run id, versions as JSON)."""


class Source(Protocol):
    """Provides the merged models of a run."""

    def next(self, saved_id: ModelId | None, wait_s: float) -> Reading:
        """Return the model after `wait_s` seconds, or as soon as the run is over."""


class DirectorySource:
    """Reads from the directory or bucket of a run."""

    def __init__(self, path: Location) -> None:
        self._path = path
        self._reader = MergedReader(path)

    def next(self, saved_id: ModelId | None, wait_s: float) -> Reading:
        """Return the next model, see Source."""
        deadline = time.monotonic() + wait_s
        while not self._reader.over and (remaining_s := deadline - time.monotonic()) > 0:
            time.sleep(min(poll_s(self._path, POLL_S), remaining_s))
        # This check comes before the read, so that the last model is not missed.
        over = self._reader.over
        broken_off = over and not self._reader.ended
        try:
            versions = json.dumps(self._reader.versions())
        except NothingMergedError:
            if over:
                raise RunError(f"the run in {self._path} ended before anything was merged; there is no model") from None
            raise
        if saved_id == (self._reader.run_id, versions):
            return Reading(None, over, broken_off)
        return Reading(self._reader.read, over, broken_off)


class NetworkSource:
    """Reads from a syncer. scratch: the folder for downloads."""

    def __init__(self, source: str, scratch: Path) -> None:
        from atoll.monitor.remote.remote_model import NetworkReader

        self._reader = NetworkReader(source, scratch)
        self._address = self._reader.syncer.address
        self._run_id: str | None = None

    def next(self, saved_id: ModelId | None, wait_s: float) -> Reading:
        """Return the next model, see Source. Retries for GONE_S if the syncer has become unreachable."""
        deadline = time.monotonic() + wait_s + GONE_S
        warned = False
        while True:
            try:
                model, over = self._reader.read(wait_s, lambda run, versions: saved_id == (run, json.dumps(versions)))
            except NothingMergedError:
                self._check_run()
                raise
            except SyncerGoneError as error:
                if not self._run_id:
                    raise
                if not warned:
                    warn(f"{error}. Retrying for {GONE_S:g} s")
                warned = True
                if time.monotonic() > deadline:
                    raise SyncerGoneError(
                        f"{error}. It was reachable before: if the run is over, its model is in model/ of its directory"
                    ) from error
                wait_s = 0.0
                time.sleep(POLL_S)
                continue
            self._check_run()
            return Reading(None, over) if model is None else Reading.of(model, over=over)

    def _check_run(self) -> None:
        """Raise RunError if the address now serves another run."""
        if self._run_id not in (None, self._reader.run_id):
            raise RunError(
                f"{self._address} now serves run {self._reader.run_id!r} instead of {self._run_id!r}; if that is over, "
                "its model is in model/ of its directory; export the new run to another --to"
            )
        self._run_id = self._reader.run_id


@command(Export)
@interrupted_by_signals()
def main(options: Export) -> int:
    """Return 0 for a model, or at the end of the run. Raises SyncerGoneError if the run was interrupted."""
    every_s = None if options.every is None else interval_s("every", options.every)
    if options.keep is not None and (options.keep < 1 or every_s is None):
        raise ConfigError(f"keep={options.keep} must be at least 1, and needs --every")
    if options.like is not None:
        return export_pretrained(options, options.like, every_s)
    if options.shard_size != Export.shard_size:
        raise ConfigError("--shard-size does nothing without --like; add that option")
    return follow(options, every_s, lambda model: write_merged(options.to, model).path)


def export_pretrained(options: Export, like: str, every_s: float | None) -> int:
    """Write `--to` as a folder for `from_pretrained`, or with --every one subfolder per model."""
    pretrained = Pretrained(like, options.to, int(quantity(options.shard_size, "size", "shard_size")))

    def write(model: MergedModel) -> Path:
        folder = options.to if every_s is None else options.to / unused_name(options.to, model)
        return pretrained.write(model, folder)

    if every_s is None and options.source and (file := saved_model(options.source)):
        pretrained.write(file, options.to)
    else:
        follow(options, every_s, write)
    if every_s is None:
        needs = ", which needs peft and the base model" if (options.to / "adapter_config.json").exists() else ""
        print(f"the model is in {options.to}; load it with from_pretrained({str(options.to)!r}){needs}")
    return 0


def saved_model(source: str) -> Path | None:
    """Return `source` if it is a model, or the fp32 model that a run saved at its end or pause, unless it is stale."""
    path = Path(source)
    if os.path.isfile(path):
        return path
    if not os.path.isdir(path):
        return None
    if not isinstance(model := final_model_of(path), Path):
        return path if not (path / "run.toml").exists() and any(path.glob("*.safetensors")) else None
    is_stale = (path / TAPE_FOLDER).exists() and saved_versions(path / "model") != MergedReader(path).versions()
    return None if is_stale else model


def follow(options: Export, every_s: float | None, write: Callable[[MergedModel], Path]) -> int:
    """Read models from the run and pass them to `write`. Leaves no empty directory if there is none."""
    is_replaced = options.like is not None and every_s is None  # then --to must stay empty
    source = source_of(options.source, scratch=options.to.parent if is_replaced else options.to)
    existed = options.to.exists()
    try:
        options.to.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"to={str(options.to)!r} cannot be a directory ({error.strerror}); choose another") from error
    try:
        return Follower(source, options.to, options.keep, write).run(every_s)
    finally:
        if not existed:
            with contextlib.suppress(OSError):
                options.to.rmdir()  # this fails if the directory has any files


def source_of(where: str, scratch: Path) -> Source:
    """Return a source for a ticket, a syncer's address or a directory."""
    if os.path.isfile(where):
        raise ConfigError(f"{where!r} is a file; give a run's directory, or convert it with --like and no --every")
    source = run_source(where)
    return NetworkSource(source, scratch) if isinstance(source, str) else DirectorySource(source)


class Follower:
    """Saves models from a source to a directory. write: saves one model and returns its path."""

    def __init__(self, source: Source, to: Path, keep: int | None, write: Callable[[MergedModel], Path]) -> None:
        self._source = source
        self._to = to
        self._write = write
        self._keep = keep
        self._written: list[Path] = []
        self._saved_id: ModelId | None = None
        found = newest_written(to)
        if found is not None:
            self._saved_id = found[1]["run_id"], found[1]["versions"]

    def run(self, every_s: float | None) -> int:
        """Save one model, or continue until the run is over."""
        wait_s = 0.0
        notice = WaitNotice(warn)
        while True:
            remove_asides(self._to)
            over = broken_off = False
            try:
                reading = self._source.next(self._saved_id, wait_s)
                over = reading.over
                broken_off = reading.broken_off
                self._save_newer(reading, quiet=every_s is not None)
                wait_s = every_s or 0.0
                notice.clear()
            except (NothingMergedError, OvertakenError) as error:
                if every_s is None:
                    raise RunError(f"{error}, or use --every") from error
                wait_s = min(every_s, SOON_S)
                notice.show(explain_wait(error))
            except OSError as error:
                reason, remedy = self._explain(error)
                if every_s is None or over:
                    raise RunError(reason + remedy) from error
                wait_s = every_s
                if isinstance(error, BlockingIOError):
                    reason += "; check your access to its store"
                warn(f"{reason}; trying again in {every_s:g} s")
            if over and not broken_off:
                print("the run is over", flush=True)
                return 0
            if every_s is None:
                return 0
            if broken_off:
                raise SyncerGoneError(f"the run was paused or its syncer stopped; {self._to} has its newest model")

    def _explain(self, error: OSError) -> tuple[str, str]:
        """Return what has failed, and the remedy to append if the command ends."""
        if isinstance(error, BlockingIOError):
            return f"the run cannot be read: {error.strerror}", "; repeat the command once the store works"
        reason = f"the model cannot be written to {self._to}: {error.strerror or error}; free some disk space"
        return reason, ", or give another --to"

    def _save_newer(self, reading: Reading, *, quiet: bool) -> None:
        before = self._saved_id
        if reading.read is not None:
            reading.read(self._save)
        if self._saved_id == before and not quiet:
            print(f"no change: {self._to} already has the newest model", flush=True)

    def _save(self, model: MergedModel) -> None:
        if self._saved_id is not None and model.run_id != self._saved_id[0]:
            raise RunError(
                f"{self._to} holds models of run {self._saved_id[0]!r}, not {model.run_id!r}; choose another --to"
            )
        model_id = model.run_id, json.dumps(model.versions)
        if model_id == self._saved_id:  # all newer checkpoints are damaged
            return
        path = self._write(model)
        self._saved_id = model_id
        for text in model.damage:
            warn(text)
        print(f"saved the model of slot {model.slot} to {path}", flush=True)
        if path not in self._written:
            self._written.append(path)
        while self._keep is not None and len(self._written) > self._keep:
            oldest = self._written.pop(0)
            if oldest.is_dir():
                shutil.rmtree(oldest)
            oldest.unlink(missing_ok=True)
