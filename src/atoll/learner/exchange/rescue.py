"""Saves the model of a learner that ends without a syncer, because it may hold the only copy."""

import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from atoll.common.files.bucket import Location
from atoll.common.host.disk_space import temporary_folder
from atoll.common.script_events import own_events_file
from atoll.errors import AtollError
from atoll.learner.exchange.action_executor import ActionExecutor
from atoll.learner.exchange.model_fragments import copy_of
from atoll.learner.machine.events import CopyOut
from atoll.learner.process.connection import Connection
from atoll.protocol.messages import SessionId
from atoll.storage.models.model_writer import writing_model
from atoll.tensors.layout import Layout


def rescue(connection: Connection, executor: ActionExecutor, session: SessionId, length_option: str) -> str:
    """Write the model, with this learner's unmerged work, and return a sentence that says how to continue from it.

    `length_option` is the option of `atoll run` for the rest of the run, such as "--steps 400".
    """
    name = f"{connection.settings.run_id}-{session.name}-{session.generation:x}.safetensors"
    layout = connection.layout.with_constants(connection.welcome.constants)
    failures = []
    for folder in _folders():
        try:
            saved = _save(folder / name, layout, connection, executor)
        except (OSError, AtollError) as error:
            failures.append(f"its model could not be saved in {folder}: {error}")
            continue
        command = f"atoll run --init {shlex.quote(str(saved))} {length_option} {command_of(sys.orig_argv[1:])}"
        return f"its model is saved; if the run is lost, unset ATOLL_JOIN and continue with: {command}"
    return failures[0]


def command_of(argv: list[str]) -> str:
    """Return the user's script, or a placeholder if it has arguments, which could hold secrets."""
    return shlex.join(argv) if len(argv) == 1 and argv[0].endswith(".py") else "-- YOUR_COMMAND"


def _folders() -> Iterator[Path]:
    """Yield the folders to try: the directory of `atoll run`, the working directory, and the temporary directory."""
    events_file = own_events_file()
    if events_file is not None:
        yield events_file.parent.parent
    yield Path(os.path.abspath(os.curdir))
    yield temporary_folder()


def _save(file: Path, layout: Layout, connection: Connection, executor: ActionExecutor) -> Location:
    memory = connection.client.memory
    with writing_model(file, layout, {"run_id": connection.settings.run_id}, fp32=True) as writer:
        for fragment in layout.fragments:
            executor.start(CopyOut(fragment.index, "fp32"))
            writer.write(fragment, copy_of(memory, fragment, "fp32").view(np.float32))
            memory.free_copy(fragment.index)
        writer.finish()
    return writer.path
