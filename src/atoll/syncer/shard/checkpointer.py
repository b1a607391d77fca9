"""Saves and loads one shard's files of checkpoints, in a thread of their own, so that no merge waits for them (R39)."""

import errno
import shutil
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from atoll.common.files.bucket import PARTS_AT_ONCE, Location
from atoll.common.host.memory_limits import free_memory, gib
from atoll.errors import DamagedError
from atoll.protocol.validation import one_line
from atoll.storage.checkpoints.files import Tensors, file_of, prune, read_tensors, remove_files, write_tensors
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER
from atoll.syncer.machine.events import CheckpointFiles, Load, Loaded, Prune, Pruned, Save, Saved, SaveFailed
from atoll.syncer.machine.lifecycle.checkpoints import STATE_BYTES
from atoll.syncer.open_files import reason_of
from atoll.syncer.shard.buffers import allocate
from atoll.syncer.shard.merger import Merger
from atoll.syncer.shard.versions import FragmentValues, Update
from atoll.syncer.shard.worker_thread import WorkerThread

HELD_BYTES_MIN = 256 * 1024 * 1024
HELD_SHARE = 1 / 2
"""Share of the free memory that a checkpoint in progress may use for old versions that it has yet to write."""
SPARE_BYTES = 16 * 1024 * 1024
"""Disk space that a checkpoint leaves for the tape."""
LOADS_AT_ONCE = 4
FILE_ATTEMPTS = 3
"""Attempts to write one file to a store that is unreachable, before the whole checkpoint is given up."""
MACHINE_PARTS_MAX = 16
"""Parts of files that a machine uploads at once, unless it has more shards. More would only make each one slow."""


def _size_bytes(tensors: Tensors) -> int:
    return sum(array.nbytes for array in tensors if array is not None)


@dataclass(slots=True)
class _Saving:
    """A checkpoint in progress."""

    action: Save
    unwritten: dict[int, FragmentValues | Update]
    """The fragments that are left, in the order of their next merges. An Update has only the published values."""
    hashes: list[str]
    held_bytes: dict[int, int] = field(default_factory=dict)
    """Size of the unwritten versions that only this checkpoint keeps in memory."""
    size_bytes: int = 0


class Checkpointer:
    """Saves and loads the checkpoint files of one shard.

    `answer` receives the result of each Save and Prune. `local_shards` is the number of shards that share this
    machine's memory and disk. They are about equally large, and all save at the same time.
    """

    def __init__(
        self,
        run: Location,
        shard: int,
        merger: Merger,
        thread: WorkerThread,
        answer: Callable[[Saved | SaveFailed | Pruned], None],
        notice: Callable[[str], None],
        local_shards: int = 1,
    ) -> None:
        self._local_shards = local_shards
        self._notice = notice
        self._has_warned = False
        self._run = run
        self._shard = shard
        self._merger = merger
        self._thread = thread
        self._answer = answer
        self._saving: _Saving | None = None

    def save(self, action: Save, states: Mapping[int, FragmentValues]) -> None:
        """Start saving these versions, and abandon any save in progress."""
        count = len(self._merger.grids)
        ordered = sorted(states.items(), key=lambda item: (item[0] - action.first) % count)
        saving = _Saving(action, dict(ordered), [""] * count)
        self._saving = saving
        size_bytes = sum(_size_bytes(state.tensors(full=action.full)) for state in states.values())
        self._thread.try_run(
            partial(self._check_space, action.name, self._local_shards * size_bytes), partial(self._write_next, saving)
        )

    def limit_memory(self, fragment: int) -> None:
        """Limit the memory that a slow checkpoint holds, when a merge replaces a fragment that is not written yet.

        If there is no memory for the fragment's old parameters and momentum, the checkpoint keeps only its old
        published values. It must not use the new momentum, which could bring back the very spike that a rollback is
        meant to undo.
        """
        saving = self._saving
        if saving is None or saving.held_bytes.get(fragment):
            return
        old = saving.unwritten.get(fragment)
        if not isinstance(old, FragmentValues):
            return
        size_bytes = old.theta.nbytes + old.momentum.nbytes
        held_bytes = self._local_shards * sum(saving.held_bytes.values())
        memory = free_memory()
        spare_bytes = 0 if memory is None else memory.free_bytes + held_bytes
        if held_bytes + self._local_shards * size_bytes <= max(HELD_BYTES_MIN, HELD_SHARE * spare_bytes):
            saving.held_bytes[fragment] = size_bytes
            return
        if saving.action.full and not self._has_warned:
            self._has_warned = True
            own_values = sum(grid.ranges[-1].stop for grid in self._merger.grids if grid.ranges)
            whole_bytes = self._local_shards * own_values * STATE_BYTES
            self._notice(
                "checkpoints lack some of the outer momentum, so a rollback resets it: the store is slower than the "
                f"merges, and only {gib(spare_bytes)} of memory is free; use a faster store, or give the syncer more "
                f"free memory ({gib(int(whole_bytes / HELD_SHARE))} is enough)"
            )
        saving.unwritten[fragment] = old.update

    def _check_space(self, name: str, size_bytes: int) -> None:
        if not isinstance(self._run, Path):
            return
        available_bytes = shutil.disk_usage(self._run).free
        for file in (self._run / CHECKPOINTS_FOLDER / name).glob("*"):  # Other shards may have begun to write.
            with suppress(FileNotFoundError):
                available_bytes += file.stat().st_size
        if available_bytes < size_bytes + SPARE_BYTES:
            raise OSError(errno.ENOSPC, f"the disk has less than {size_bytes + SPARE_BYTES:,} bytes free")

    def _write_next(self, saving: _Saving, error: OSError | None) -> None:
        """Continue after the previous job of a checkpoint: write the next fragment, or report the result."""
        name = saving.action.name
        if saving is not self._saving:
            return
        if error is not None:
            failed = SaveFailed(name, one_line(reason_of(error)), error.errno in (errno.ENOSPC, errno.EDQUOT))
            self._saving = None
            self._thread.try_run(partial(remove_files, self._run, name, self._shard), lambda _: self._answer(failed))
        elif saving.unwritten:
            fragment = next(iter(saving.unwritten))
            saving.held_bytes.pop(fragment, None)
            tensors = saving.unwritten.pop(fragment).tensors(full=saving.action.full)
            self._thread.try_run(partial(self._write, saving, fragment, tensors), partial(self._write_next, saving))
        else:
            self._saving = None
            self._answer(Saved(name, tuple(saving.hashes), saving.size_bytes, time.time()))

    def _write(self, saving: _Saving, fragment: int, tensors: Tensors) -> None:
        momentum = tensors.momentum
        # A momentum of all zeros is omitted. Checking its first value avoids most full scans.
        if momentum is not None and momentum[0] == 0 and not momentum.any():
            tensors = tensors._replace(momentum=None)
        path = file_of(self._run, saving.action.name, fragment, self._shard)
        saving.hashes[fragment] = self._write_file(saving, path, tensors)
        saving.size_bytes += _size_bytes(tensors)

    def _write_file(self, saving: _Saving, path: Location, tensors: Tensors) -> str:
        """Write a file, again if the store has failed, and return its hash."""
        parts_at_once = max(1, min(PARTS_AT_ONCE, MACHINE_PARTS_MAX // self._local_shards))
        for _ in range(FILE_ATTEMPTS - 1):
            try:
                return write_tensors(path, tensors, parts_at_once)
            except BlockingIOError:
                if saving is not self._saving:
                    raise
        return write_tensors(path, tensors, parts_at_once)

    def abandon(self) -> None:
        """Give up any save in progress."""
        self._saving = None

    def prune(self, action: Prune) -> None:
        """Remove the files that the tape no longer names. After a failure, the next call removes them."""
        self._thread.try_run(partial(prune, self._run, self._shard, action.newest, action.kept), self._answer_prune)

    def _answer_prune(self, error: OSError | None) -> None:
        self._answer(Pruned("" if error is None else one_line(reason_of(error))))

    def load(self, action: Load, then: Callable[[tuple[Loaded, dict[int, FragmentValues]] | OSError], None]) -> None:
        """Abandon any save in progress, and read the action's checkpoints.

        `then` receives the answer and the values.
        """
        self.abandon()
        self._thread.try_run(partial(self._load, action), then)

    def _load(self, action: Load) -> tuple[Loaded, dict[int, FragmentValues]]:
        states: dict[int, FragmentValues] = {}
        stored = [index for index, grid in enumerate(self._merger.grids) if grid.ranges]
        with ThreadPoolExecutor(LOADS_AT_ONCE) as pool:
            for checkpoint in action.checkpoints:
                try:
                    list(pool.map(partial(self._read, checkpoint, states), stored))
                except DamagedError as error:
                    is_missing = isinstance(error.__cause__, OSError)
                    return Loaded(action.turn, checkpoint.name, one_line(error.damage), is_missing), {}
        return Loaded(action.turn), states

    def _read(self, checkpoint: CheckpointFiles, states: dict[int, FragmentValues], fragment: int) -> None:
        """Read a fragment from a checkpoint into `states`.

        If `states` already has the fragment, its momentum is kept.
        """
        momentum = states.pop(fragment).momentum if fragment in states else None
        path = file_of(self._run, checkpoint.name, fragment, self._shard)
        size = self._merger.grids[fragment].ranges[-1].stop
        tensors = read_tensors(path, checkpoint.hashes[self._shard][fragment], size, allocate)
        if momentum is not None:
            tensors = tensors._replace(momentum=momentum)
        state = self._merger.restore(fragment, tensors, exact=checkpoint.exact[fragment])
        if state is None:
            raise DamagedError(f"{path} has values that are not finite")
        states[fragment] = state
