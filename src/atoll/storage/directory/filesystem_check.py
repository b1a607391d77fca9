"""Checks that a file system can create, sync and lock files.

Each check uses a temporary file. A missing feature that a run depends on is an error; for the others there is a
fallback, and a warning states its cost.
"""

import fcntl
import os
from pathlib import Path

from atoll.common.files.atomic_files import UNSUPPORTED_ERRORS, create_file, sync_directory, temporary_beside
from atoll.errors import RunError


def check_filesystem(folder: Path) -> list[str]:
    """Return warnings for the user. Raises RunError if `folder` cannot hold a run."""
    with temporary_beside(folder / "probe") as path:
        _check_required(folder, path)
        warnings = []
        if not _supports_locks(path):
            warnings.append("it has no locks, so a second syncer of this run is detected only when it merges")
        if not sync_directory(folder):
            warnings.append("it cannot sync new files at once, so a power failure may lose the newest merges")
    if not warnings:
        return []
    return [f"the file system of {folder}: {'; '.join(warnings)}"]


def _check_required(folder: Path, path: Path) -> None:
    """Check exclusive creation and sync, on which the tape and the terms depend."""
    try:
        create_file(path, b"1")
    except OSError as error:
        if error.errno not in UNSUPPORTED_ERRORS:
            raise
        raise RunError(
            f"the file system of {folder} cannot hold a run: creating or syncing a file failed "
            f"({error.strerror or error}); choose a directory on another file system"
        ) from error
    # The file exists now, so a second exclusive creation must fail.
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
    except FileExistsError:
        return
    raise RunError(
        f"the file system of {folder} cannot hold a run: it allows exclusive creation of a file that exists, so two "
        "syncers could take the same term; choose a directory on another file system"
    )


def _supports_locks(path: Path) -> bool:
    with path.open("r+b") as file:  # NFS grants an exclusive lock only to a writer.
        try:
            fcntl.flock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            return error.errno not in UNSUPPORTED_ERRORS
    return True
