"""`atoll pull`.

Writes one file per slot, `model-<slot>.safetensors`, instead of replacing a single one: readers are not interrupted and
can refer to the exact model they used, and a bad model does not replace a good one. `--keep N` limits the disk space.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import tyro

from atoll.cli.arguments import parse
from atoll.errors import ConfigError, NothingMergedError, OvertakenError, RunError, SyncerGoneError
from atoll.protocol import ticket

if TYPE_CHECKING:
    from atoll.storage.merged_model import MergedModel

POLL_S = 0.5
GONE_S = 30.0
ADDRESS = re.compile(r"[^/]+:[0-9]{1,5}|https?://.+")
SOON_S = 5.0
"""Delay before retrying while there is no model."""


@dataclass(frozen=True, kw_only=True)
class Pull:
    """Save the merged model of a run in progress to model-<slot>.safetensors. Its metadata has slot, hash, run id and
    the version of every fragment.

    The values are those that learners receive, in bf16 by default. This does not slow down the run. With --every, the
    command ends when the run is over.
    """

    where: tyro.conf.Positional[str] = ""
    """Directory of the run, or address of its syncer. Default: the ticket in ATOLL_JOIN."""
    to: Path
    """Output directory; created if missing."""
    every: str | None = None
    """Interval between pulls, such as 30s, 10m or 2h. Default: pull once."""
    keep: int | None = None
    """With --every: keep only the newest KEEP files of this command. Default: keep all."""


@dataclass(frozen=True, slots=True)
class Pulled:
    """Result of one pull. model: None if it has not changed."""

    model: MergedModel | None
    over: bool
    """Whether there will be no newer model."""
    broken_off: bool = False
    """Whether that is because the syncer has stopped without ending the run."""


ModelId = tuple[str, str]
"""(run id, versions as JSON), identifies the newest saved model."""


class Source(Protocol):
    """Provides the merged models of a run."""

    def next(self, saved_id: ModelId | None, wait_s: float) -> Pulled:
        """Return the model in `wait_s` seconds, or as soon as the run is over."""


class DirectorySource:
    """Reads from the directory of a run."""

    def __init__(self, path: Path) -> None:
        from atoll.storage.merged_model import MergedReader

        self._path = path
        self._reader = MergedReader(path)

    def next(self, saved_id: ModelId | None, wait_s: float) -> Pulled:
        """Return the next model, see Source."""
        deadline = time.monotonic() + wait_s
        while not self._reader.over and (remaining_s := deadline - time.monotonic()) > 0:
            time.sleep(min(POLL_S, remaining_s))
        # Checked before reading, so that the last model is not missed.
        over = self._reader.over
        broken_off = over and not self._reader.ended
        try:
            versions = json.dumps(self._reader.versions())
        except NothingMergedError:
            if over:
                raise RunError(f"the run in {self._path} ended before anything was merged; there is no model") from None
            raise
        if saved_id == (self._reader.run_id, versions):
            return Pulled(None, over, broken_off)
        return Pulled(self._reader.read(), over, broken_off)


class NetworkSource:
    """Reads from a syncer."""

    def __init__(self, source: str) -> None:
        from atoll.monitor.remote_model import NetworkReader

        self._reader = NetworkReader(source)
        self._address = self._reader.syncer.address
        self._run_id = ""

    def next(self, saved_id: ModelId | None, wait_s: float) -> Pulled:
        """Return the next model, see Source. Retries for GONE_S if the syncer has become unreachable."""
        deadline, warned = time.monotonic() + wait_s + GONE_S, False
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
            return Pulled(model, over)

    def _check_run(self) -> None:
        """Raise RunError if the address now serves another run."""
        if self._run_id not in ("", self._reader.run_id):
            raise RunError(
                f"{self._address} now serves run {self._reader.run_id!r} instead of {self._run_id!r}; if that is over, "
                "its model is in model/ of its directory; pull the new run to another --to"
            )
        self._run_id = self._reader.run_id


def main(argv: Sequence[str]) -> int:
    """Return 0 for a model, or at the end of the run. Raises SyncerGoneError if the run was interrupted."""
    options = parse(Pull, "pull", argv)
    from atoll.common.units import interval_s

    every_s = None if options.every is None else interval_s("every", options.every)
    if options.keep is not None and (options.keep < 1 or every_s is None):
        raise ConfigError(f"keep={options.keep} must be at least 1, and needs --every")
    source = source_of(options.where)
    existed = options.to.exists()
    try:
        options.to.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"to={str(options.to)!r} cannot be a directory ({error.strerror}); choose another") from error
    try:
        return Follower(source, options.to, options.keep).run(every_s)
    finally:
        if not existed:
            with contextlib.suppress(OSError):
                options.to.rmdir()  # fails if it has any files


def source_of(where: str) -> Source:
    """Return a source for a directory if it exists, otherwise for a syncer's address."""
    if not where:
        if not os.environ.get(ticket.JOIN):
            raise ConfigError(f"give the directory of a run, or set {ticket.JOIN} to its ticket")
        return NetworkSource(ticket.source_of(None))
    if ADDRESS.fullmatch(where) and not Path(where).exists():
        return NetworkSource(where)
    return DirectorySource(Path(where))


class Follower:
    """Saves models from a source to a directory."""

    def __init__(self, source: Source, to: Path, keep: int | None) -> None:
        from atoll.common.atomic_files import remove_asides
        from atoll.storage.merged_model import newest_written

        self._source = source
        self._to = to
        self._keep = keep
        self._written: list[Path] = []
        self._saved_id: ModelId | None = None
        self._hash = ""
        remove_asides(to)
        found = newest_written(to)
        if found is not None:
            self._saved_id, self._hash = (found[1]["run_id"], found[1]["versions"]), found[1]["hash"]

    def run(self, every_s: float | None) -> int:
        """Pull once, or until the run is over."""
        wait_s, warned = 0.0, False
        while True:
            over = broken_off = False
            try:
                pulled = self._source.next(self._saved_id, wait_s)
                over, broken_off = pulled.over, pulled.broken_off
                self._save(pulled.model, quiet=every_s is not None)
                wait_s = every_s or 0.0
            except (NothingMergedError, OvertakenError) as error:
                if every_s is None:
                    raise RunError(f"{error}, or use --every") from error
                wait_s = min(every_s, SOON_S)
                if not warned:
                    warn(f"{error}; waiting")
                warned = True
            except OSError as error:
                reason = f"the model cannot be written to {self._to}: {error.strerror or error}; free some disk space"
                if every_s is None or over:
                    raise RunError(f"{reason}, or give another --to") from error
                wait_s = every_s
                warn(f"{reason}; trying again in {every_s:g} s")
            if every_s is None:
                return 0
            if broken_off:
                raise SyncerGoneError(f"the run was interrupted: its syncer stopped; {self._to} has its newest model")
            if over:
                print("the run is over", flush=True)
                return 0

    def _save(self, model: MergedModel | None, *, quiet: bool) -> None:
        from atoll.storage.merged_model import write_merged

        if model is not None and self._saved_id is not None and model.run_id != self._saved_id[0]:
            raise RunError(
                f"{self._to} holds models of run {self._saved_id[0]!r}, not {model.run_id!r}; choose another --to"
            )
        if model is None or model.hash == self._hash:
            if not quiet:
                print(f"no change: {self._to} already has the newest model", flush=True)
            return
        for text in model.damage:
            warn(text)
        path = write_merged(self._to, model)
        self._saved_id, self._hash = (model.run_id, json.dumps(model.versions)), model.hash
        print(f"slot {model.slot}: {path}", flush=True)
        if path not in self._written:
            self._written.append(path)
        while self._keep is not None and len(self._written) > self._keep:
            self._written.pop(0).unlink(missing_ok=True)


def warn(text: str) -> None:
    """Print a warning to stderr."""
    print(f"atoll: {text}", file=sys.stderr, flush=True)
