"""Writes model/ from the newest checkpoint, when a run pauses or ends, or a local copy if the store stays down."""

import asyncio
import shlex
from collections.abc import Callable, Mapping
from contextlib import suppress

import numpy as np

from atoll.common.files.atomic_files import END_WAIT_S, WriteRetry
from atoll.common.files.bucket import Location, local_folder
from atoll.common.files.store_errors import RETRY_S
from atoll.errors import DamagedError, RunError
from atoll.protocol.config import RunConfig
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.storage.models.model_writer import writing_model
from atoll.syncer.persistence.bootstrap import Opened
from atoll.syncer.persistence.held_term import HeldTerm
from atoll.syncer.shard.versions import Published
from atoll.tensors.codec import decode_fragment
from atoll.tensors.layout import Layout


class ModelExport:
    """Exports each checkpoint at most once. `show` receives the messages for the user."""

    def __init__(self, run_dir: Location, opened: Opened, held: HeldTerm, show: Callable[[str], None]) -> None:
        self._run_dir = run_dir
        self._opened = opened
        self._held = held
        self._show = show
        self._lock = asyncio.Lock()
        self._checkpoint_name: str | None = None
        self._path: str | None = None

    async def write_early(self) -> None:
        """Write the final model while learners download it, which takes long on a slow link."""
        with suppress(OSError, DamagedError):  # `write_and_report` tries again, and reports the error.
            await self._export()

    async def write_and_report(self, *, is_final: bool) -> None:
        """Write the model, waiting for a failing store, and show its path. Raises RunError if the store stays away."""
        run = self._run_dir
        try:
            path = await self._export_with_retries()
        except DamagedError as error:
            gather = (
                f"copy the checkpoints/ of any other machines to {run}, and " if self._opened.config.shards > 1 else ""
            )
            self._show(f"the model cannot be written: {error.damage}; {gather}use `atoll export {run} --to DIR`")
            return
        if path is not None:
            model = "final model" if is_final else "unfinished model"
            self._show(f"the {model} is in {path}")

    async def _export_with_retries(self) -> str | None:
        """Repeat `_export` while the store is full or unreachable. Raises RunError after END_WAIT_S."""
        waiting = f"waiting up to {END_WAIT_S:.0f} s for the store"
        retry = WriteRetry(lambda error: self._show(f"{_failed('the model', error)}; {waiting}"))
        while True:
            try:
                return await self._export()
            except OSError as error:
                if not retry.should_retry(error):
                    rescue = f"`atoll export {self._run_dir} --to DIR` writes the model from its checkpoint"
                    raise RunError(f"{_failed('the model', error)}; {rescue}") from error
            await asyncio.sleep(RETRY_S)

    async def _export(self) -> str | None:
        """Return the path of the newest model, after writing it if necessary; None if there is no checkpoint."""
        async with self._lock:
            await self._held.tape_writer.all_stored()
            checkpoints = self._held.tape_writer.tape.stored.committed.ancestors()
            if not checkpoints:
                return None
            newest = checkpoints[-1]
            if newest.name != self._checkpoint_name:
                reader = CheckpointReader(self._run_dir, self._opened.config, self._opened.layout)
                path = await asyncio.to_thread(reader.export, newest, self._held.fence)
                self._path = str(path)
                self._checkpoint_name = newest.name
            return self._path


def _failed(what: str, error: OSError) -> str:
    return f"{what} cannot be written ({error.strerror or error})"


def save_locally(
    run: Location, config: RunConfig, layout: Layout, published: Mapping[int, Published], rest: str
) -> str:
    """Write the newest merged model to this machine. Return how to continue from it, with the options `rest`."""
    text = (
        f"the pause could not be completed in {run}. Once the store works, repeat the command or start a standby: the "
        "run continues from learners that still run, or else from its last checkpoint"
    )
    if not published:  # The model is in the shards' processes, not in this one.
        return text
    try:
        with writing_model(local_folder(run) / "merged.safetensors", layout, {}, fp32=True) as writer:
            for fragment in layout.fragments:
                data = np.frombuffer(published[fragment.index].data, np.uint8)
                writer.write(fragment, decode_fragment(data, fragment, fragment.payload_of(len(data), config.payload)))
            writer.finish()
    except OSError as error:
        return f"{text}; {_failed('a local copy', error)}"
    options = f"--init {shlex.quote(str(writer.path))} {rest}"
    return f"{text}. If the store stays down, continue from the last merge with a new --run, and add: {options}"
