"""Keeps a run's options from its first start.

run.toml is complete only once the first learner has brought its model. A syncer that is restarted before that, with
nothing but `--run`, must still begin the same run.
"""

import json
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import msgspec

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location, is_present
from atoll.errors import RunError
from atoll.protocol.config import Length
from atoll.storage.directory.run_directory import OPTIONS_FILE, SETTINGS_BYTES_MAX, layout_file, read_whole
from atoll.syncer.persistence.bootstrap import has_model
from atoll.syncer.service.run_options import RunOptions

MACHINE_OPTIONS = ("memory", "syncer_cores", "syncer_machines", "listen", "address", "metrics")
"""Options that are not kept here, because a run may continue on another machine."""
DEFAULTS = {field.name: field.default for field in fields(RunOptions) if field.name not in MACHINE_OPTIONS}
NOT_IN_RUN_TOML = ("init", "keep_contributions")
"""Options that still apply after the run has begun. For all others, run.toml then has the final value."""


def store_options(options: RunOptions, run: Location) -> None:
    """Store the options of a run that no learner has joined yet, or that gets its `--init` only now."""
    if _has_begun(run) and options.init is None:
        return
    values = given_options(options)
    if options.init is not None:
        values["init"] = str(options.init.absolute())
    write_atomic(run / OPTIONS_FILE, json.dumps(values).encode() + b"\n")


def with_stored_options[Options: RunOptions](options: Options, run: Location) -> Options:
    """Return the options, with those of earlier starts wherever none is given. Raises RunError for a damaged file."""
    stored = _read_options(run)
    if _has_begun(run):
        stored = {name: value for name, value in stored.items() if name in NOT_IN_RUN_TOML}
    if options.length().amount:  # A new length may have another unit.
        stored = {name: value for name, value in stored.items() if name not in Length._fields}
    if "init" in stored and has_model(run):
        del stored["init"]
    return replace(options, **(stored | given_options(options)))


def given_options(options: RunOptions) -> dict[str, Any]:
    """Return the options that differ from their defaults, except those of the machine."""
    return {name: getattr(options, name) for name, default in DEFAULTS.items() if getattr(options, name) != default}


def _has_begun(run: Location) -> bool:
    return is_present(layout_file(run))


def _read_options(run: Location) -> dict[str, Any]:
    file = run / OPTIONS_FILE
    try:
        data = read_whole(file, SETTINGS_BYTES_MAX)
        values = json.loads(data)  # Unlike msgspec, it reads file names that are not UTF-8.
        stored = msgspec.convert(values, RunOptions, dec_hook=lambda _, text: Path(text))
    except FileNotFoundError:
        return {}
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise RunError(f"{file} cannot be read ({error}); delete it, and repeat all options of the run") from error
    return given_options(stored)
