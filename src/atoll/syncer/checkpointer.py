"""Saves timed checkpoints in a thread of their own, so that no merge waits for them (R39)."""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from pathlib import Path

from atoll.errors import AtollError
from atoll.protocol.config import RunConfig
from atoll.storage.checkpoints import TIMED, Saved, State, draft, keep, read_checkpoints
from atoll.storage.run_directory import STAGED_FOLDER
from atoll.syncer.machine.checkpoints import KEPT, SPARE, least_useful, wait_s


class Checkpointer:
    """Belongs to one syncer. read_state: returns the newest committed state, in any thread."""

    def __init__(self, run_dir: Path, config: RunConfig, read_state: Callable[[], State]) -> None:
        self._run_dir, self._config, self._read_state = run_dir, config, read_state
        self._slot = max((row.slot for row in read_state()[0]), default=0)

    async def follow(self, notice: Callable[[str], None]) -> None:
        """Save checkpoints until canceled. Only the first failure is reported, and the run continues."""
        began_s, failed = time.monotonic(), False
        while True:
            await asyncio.sleep(wait_s(time.monotonic() - began_s))
            try:
                await asyncio.to_thread(self.save)
            except (OSError, AtollError) as error:
                if not failed:
                    notice(f"no checkpoint was saved for `atoll rollback`: {self._explain(error)}")
                failed = True

    def save(self) -> None:
        """Save a checkpoint if a round has passed since the last one. Raises OSError or AtollError."""
        rows, _ = self._read_state()
        if max((row.slot for row in rows), default=0) < self._slot + self._config.fragments:
            return
        size_bytes = sum(
            (self._run_dir / STAGED_FOLDER / file.name).stat().st_size for row in rows for file in row.staged
        )
        kept = read_checkpoints(self._run_dir, TIMED)
        while shutil.disk_usage(self._run_dir).free < SPARE * size_bytes:
            if not kept:
                raise OSError(f"the disk has less than {SPARE * size_bytes:,} bytes free; free some space")
            _remove_one(kept)
        with draft(self._run_dir, TIMED, self._config, self._read_state) as saved:
            keep(saved)
        self._slot = saved.checkpoint.slot
        kept = read_checkpoints(self._run_dir, TIMED)
        while len(kept) > KEPT:
            _remove_one(kept)

    def _explain(self, error: Exception) -> str:
        if isinstance(error, FileNotFoundError) and self._config.shards > 1:
            return f"the shards' files are not in {self._run_dir}; give all shards that directory on a shared disk"
        return str(error)


def _remove_one(kept: list[Saved]) -> None:
    shutil.rmtree(kept.pop(least_useful([each.checkpoint.slot for each in kept])).folder, ignore_errors=True)
