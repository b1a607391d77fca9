"""Atomic, durable writes, to a directory or a bucket."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from atoll.common.bucket import BucketPath, Location, local_folder

Data = bytes | bytearray | memoryview
QUIET_S = 10.0
"""A tape written to within this many seconds is assumed to have a writer."""
CLAIM_S = 1.0
"""How long `claim` retries, because `is_claimed` holds the lock for an instant."""
PASSING = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EAGAIN, errno.EINTR, errno.ESTALE})
"""Disk errors that may be temporary."""
END_WAIT_S = 300.0
"""How long the last files of a run wait for disk space."""
RETRY_S = 1.0
LARGE_BYTES = 16 * 1024 * 1024
"""`write_large` syncs after each chunk of this size."""
ASIDE = re.compile(r"\..+\.[0-9a-f]{8}\.aside")
ASIDE_AGE_S = 600.0
CANNOT = frozenset(
    {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOLCK, errno.EBADF, errno.ENODEV, errno.ENOTTY}
)
"""Errors of a file system that does not support a call."""
NO_LINKS = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})


class Patience:
    """Decides whether to retry a failed write: for `wait_s` seconds, if the error may pass. `warn` gets the first
    error.
    """

    def __init__(self, warn: Callable[[OSError], object], *, wait_s: float = END_WAIT_S) -> None:
        self._warn = warn
        self._deadline_s = time.monotonic() + wait_s
        self._warned = False

    def again(self, error: OSError) -> bool:
        """Return whether to try again after RETRY_S."""
        if error.errno not in PASSING or time.monotonic() >= self._deadline_s:
            return False
        if not self._warned:
            self._warned = True
            self._warn(error)
        return True


def retry_write(work: Callable[[], object], warn: Callable[[OSError], object], *, wait_s: float = END_WAIT_S) -> None:
    """Call `work` until it succeeds or `Patience` runs out; then raise its OSError."""
    patience = Patience(warn, wait_s=wait_s)
    while True:
        try:
            work()
            return
        except OSError as error:
            if not patience.again(error):
                raise
        time.sleep(RETRY_S)


def sync_directory(path: Location) -> bool:
    """Make new names in `path` durable. Returns False if the file system does not support that."""
    if isinstance(path, BucketPath):
        return True
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in CANNOT:
            raise
        return False
    finally:
        os.close(fd)
    return True


def write_all(fd: int, data: Data) -> None:
    """Write every byte. Raises OSError if the disk is full."""
    view = memoryview(data).cast("B")
    while len(view):
        view = view[os.write(fd, view) :]


def write_atomic(path: Location, data: Data, *, sync: bool = True, private: bool = False) -> None:
    """Replace `path` with `data`, completely or not at all. Without `sync` it is atomic but not yet durable.

    private: only the owner can read the file. In a bucket, its own rules decide that.
    """
    if isinstance(path, BucketPath):
        path.put(bytes(data))
        return
    with _temporary_file(path, data, sync=sync, mode=0o600 if private else 0o644) as aside:
        os.replace(aside, path)
    if sync:
        sync_directory(path.parent)


@contextlib.contextmanager
def replacing(path: Location, *, sync: bool = True, beside: Location | None = None) -> Iterator[Path]:
    """Yield a temporary path that replaces `path` if the block succeeds, and is removed otherwise.

    beside: the temporary file is next to this path instead of `path`.
    """
    aside = _temporary_name(local_folder(beside or path))
    try:
        if isinstance(path, BucketPath):
            aside.parent.mkdir(parents=True, exist_ok=True)
            yield aside
            path.put(aside)
        else:
            yield aside
            os.replace(aside, path)
    finally:
        with contextlib.suppress(OSError):
            aside.unlink(missing_ok=True)
    if sync:
        sync_directory(path.parent)


def _temporary_name(path: Path) -> Path:
    return path.with_name(f".{path.name}.{secrets.token_hex(4)}.aside")


def write_first(path: Location, data: Data) -> bool:
    """Create `path` with `data`, atomically and durably. Returns False, without changes, if it exists."""
    if isinstance(path, BucketPath):
        return path.create(bytes(data))
    with _temporary_file(path, data, sync=True) as aside:
        try:
            os.link(aside, path)
        except FileExistsError:
            return False
        except OSError as error:
            if error.errno not in NO_LINKS:
                raise
            if not _write_new(path, data):
                return False
    sync_directory(path.parent)
    return True


def write_large(path: Location, chunks: Iterable[Data]) -> None:
    """Write a file durably, but not atomically, without filling the disk's queue: other syncs would wait behind it."""
    if isinstance(path, BucketPath):
        path.put(chunks)
        return
    with path.open("wb", buffering=0) as file:
        for chunk in chunks:
            write_all(file.fileno(), chunk)
            if len(chunk) >= LARGE_BYTES:
                os.fdatasync(file.fileno())
        os.fdatasync(file.fileno())
        if hasattr(os, "posix_fadvise"):  # macOS lacks this call
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    sync_directory(path.parent)


def remove_tree(path: Location) -> None:
    """Remove a folder with its files, as far as that is possible."""
    if isinstance(path, Path):
        shutil.rmtree(path, ignore_errors=True)
        return
    with contextlib.suppress(OSError):
        path.remove_tree()


def link_or_copy(source: Location, to: Location) -> None:
    """Create `to` as a hard link to `source`, or as a synced copy where that is impossible."""
    if isinstance(to, BucketPath):
        to.put(source) if isinstance(source, Path) else source.copy_to(to)
        return
    assert isinstance(source, Path)
    to.parent.mkdir(parents=True, exist_ok=True)
    to.unlink(missing_ok=True)
    try:
        os.link(source, to)
    except OSError as error:
        if error.errno not in {*NO_LINKS, errno.EXDEV}:
            raise
        with shutil.copyfile(source, to).open("rb") as file:
            os.fsync(file.fileno())


def _write_new(path: Path, data: Data) -> bool:
    """`write_first` for file systems without hard links; readers may see an incomplete file."""
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
    except FileExistsError:
        return False
    try:
        write_all(fd, data)
        os.fsync(fd)
    finally:
        os.close(fd)
    return True


@contextlib.contextmanager
def _temporary_file(path: Path, data: Data, *, sync: bool, mode: int = 0o644) -> Iterator[Path]:
    """Write `data` to a temporary file beside `path`, which is removed after the block."""
    aside = _temporary_name(path)
    try:
        fd = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        try:
            write_all(fd, data)
            if sync:
                os.fsync(fd)
        finally:
            os.close(fd)
        yield aside
    finally:
        with contextlib.suppress(OSError):
            aside.unlink(missing_ok=True)


def is_vacant(directory: Location) -> bool:
    """Whether the directory is empty, apart from temporary files of killed writers."""
    return all(ASIDE.fullmatch(entry.name) for entry in directory.iterdir())


def remove_asides(directory: Path, *, age_s: float = ASIDE_AGE_S) -> int:
    """Remove temporary files that killed writers left; return how many.

    Files modified within `age_s` may still have a writer and are kept.
    """
    removed = 0
    limit_s = time.time() - age_s
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            leftover = ASIDE.fullmatch(entry.name) and entry.is_file(follow_symlinks=False)
            if leftover and entry.stat(follow_symlinks=False).st_mtime <= limit_s:
                os.unlink(entry.path)
                removed += 1
    return removed


def claim(fd: int) -> bool:
    """Lock a file exclusively until `fd` is closed; return False if another process holds the lock.

    Returns True if the file system has no locks.
    """
    deadline = time.monotonic() + CLAIM_S
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                return False
            time.sleep(CLAIM_S / 50)
        except OSError:
            return True
        else:
            return True


def is_claimed(path: Path) -> bool:
    """Whether a process has locked the file; without lock support, whether it was modified within QUIET_S."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno not in CANNOT or time.time() - os.fstat(fd).st_mtime < QUIET_S
    else:
        return False
    finally:
        os.close(fd)
