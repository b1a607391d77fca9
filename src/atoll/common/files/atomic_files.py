"""Atomic, durable writes to a directory or a bucket, and file locks.

In a directory, a write goes to a temporary file, `.NAME.RANDOM.aside`. That file is synced and renamed, and then the
directory is synced, so that the new name survives a power failure too. In a bucket, a single request does all of that.
"""

import contextlib
import errno
import fcntl
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from atoll.common.files.bucket import PARTS_AT_ONCE, BucketPath, Location, local_folder, make_folder
from atoll.common.files.store_errors import RETRY_S, STORE_WAIT_S, is_temporary, naming

Data = bytes | bytearray | memoryview
QUIET_S = 10.0
"""A file that was modified within this many seconds is assumed to have a writer."""
LOCK_WAIT_S = 1.0
"""Seconds for which `try_lock` retries, because `is_locked` holds the lock for an instant."""
END_WAIT_S = STORE_WAIT_S
"""Seconds for which the last files of a run wait for disk space."""
LARGE_BYTES = 16 * 1024 * 1024
"""`write_large` syncs after each chunk of this size."""
TEMPORARY_NAME = re.compile(r"\..+\.[0-9a-f]{8}\.aside")
TEMPORARY_AGE_S = 600.0
"""Age at which a temporary file is assumed to be left over from a killed process."""
UNSUPPORTED_ERRORS = frozenset(
    {errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOLCK, errno.EBADF, errno.ENODEV, errno.ENOTTY}
)
"""Errors of a file system that does not support a call."""
NO_LINK_ERRORS = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})
"""Errors of a file system that has no hard links."""


class WriteRetry:
    """Decides whether to retry a failed write.

    Args:
        warn: Is called with the first error that is retried.
        wait_s: Seconds after which no error is retried.
    """

    def __init__(self, warn: Callable[[OSError], object], *, wait_s: float = END_WAIT_S) -> None:
        self._warn = warn
        self._deadline_s = time.monotonic() + wait_s
        self._has_warned = False

    def should_retry(self, error: OSError) -> bool:
        """Return whether the error may be temporary, and there is time left."""
        if not is_temporary(error) or time.monotonic() >= self._deadline_s:
            return False
        if not self._has_warned:
            self._has_warned = True
            self._warn(error)
        return True


def retry_write(work: Callable[[], object], warn: Callable[[OSError], object], *, wait_s: float = END_WAIT_S) -> None:
    """Call `work` until it succeeds. Raises its OSError if that is permanent, or after `wait_s` seconds."""
    retry = WriteRetry(warn, wait_s=wait_s)
    while True:
        try:
            work()
            return
        except OSError as error:
            if not retry.should_retry(error):
                raise
        time.sleep(RETRY_S)


def sync_directory(path: Location) -> bool:
    """Make new names in `path` durable. Returns False if the file system does not support that."""
    if isinstance(path, BucketPath):
        return True
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with naming(path):
            os.fsync(fd)
    except OSError as error:
        if error.errno not in UNSUPPORTED_ERRORS:
            raise
        return False
    finally:
        os.close(fd)
    return True


def write_all(fd: int, data: Data) -> None:
    """Write every byte. Raises OSError if the disk is full."""
    view = memoryview(data).cast("B")
    while len(view):
        written = os.write(fd, view)
        view = view[written:]


def write_atomic(path: Location, data: Data, *, sync: bool = True, private: bool = False) -> None:
    """Replace `path` with `data`, completely or not at all.

    Args:
        path: The file.
        data: Its new content.
        sync: Wait until the file would survive a power failure.
        private: Let only the owner read the file. This has no effect in a bucket, which has its own access rules.
    """
    if isinstance(path, BucketPath):
        path.put(bytes(data))
        return
    mode = 0o600 if private else 0o644
    with naming(path), temporary_beside(path) as temporary_path:
        create_file(temporary_path, data, sync=sync, mode=mode)
        os.replace(temporary_path, path)
    if sync:
        sync_directory(path.parent)


@contextlib.contextmanager
def replacing(path: Location, *, sync: bool = True, beside: Location | None = None) -> Iterator[Path]:
    """Yield a temporary path that replaces `path` if the block succeeds, and is removed otherwise.

    Args:
        path: The file to replace.
        sync: Sync its directory afterward. The block must sync the file itself.
        beside: Put the temporary file next to this path, for example because the folder of `path` does not exist yet.
    """
    with temporary_beside(local_folder(beside or path)) as temporary_path:
        if isinstance(path, BucketPath):
            make_folder(temporary_path.parent, parents=True)
            yield temporary_path
            path.upload(temporary_path)
        else:
            yield temporary_path
            os.replace(temporary_path, path)
    if sync:
        sync_directory(path.parent)


def create_exclusively(path: Location, data: Data) -> bool:
    """Create `path` with `data`, atomically and durably. Returns False, without changes, if it exists."""
    if isinstance(path, BucketPath):
        return path.create(bytes(data))
    with naming(path), temporary_beside(path) as temporary_path:
        create_file(temporary_path, data)
        try:
            os.link(temporary_path, path)  # Unlike a rename, a link fails if `path` exists.
        except FileExistsError:
            return False
        except OSError as error:
            if error.errno not in NO_LINK_ERRORS:
                raise
            try:
                create_file(path, data)
            except FileExistsError:
                return False
    sync_directory(path.parent)
    return True


def write_large(path: Location, chunks: Iterable[Data], parts_at_once: int = PARTS_AT_ONCE) -> None:
    """Write a file durably, but not atomically.

    Each large chunk is synced at once. Otherwise the file would fill the disk's queue, and delay the tape's syncs.
    A bucket gets `parts_at_once` parts of it at a time.
    """
    if isinstance(path, BucketPath):
        path.upload(chunks, parts_at_once)
        return
    with naming(path), path.open("wb", buffering=0) as file:
        for chunk in chunks:
            write_all(file.fileno(), chunk)
            if len(chunk) >= LARGE_BYTES:
                os.fdatasync(file.fileno())
        os.fdatasync(file.fileno())
        # Drop the file from the page cache. macOS lacks this call.
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    sync_directory(path.parent)


def remove_tree(path: Location) -> None:
    """Remove a folder with its files, ignoring errors."""
    if isinstance(path, Path):
        shutil.rmtree(path, ignore_errors=True)
        return
    with contextlib.suppress(OSError):
        path.remove_tree()


def link_or_copy(source: Location, to: Location) -> None:
    """Create `to` as a hard link to `source`, or as a synced copy where that is impossible."""
    if isinstance(to, BucketPath):
        if isinstance(source, BucketPath):
            source.copy_to(to)
        else:
            to.upload(source)
        return
    make_folder(to.parent, parents=True)
    to.unlink(missing_ok=True)
    if isinstance(source, Path) and _try_link(source, to):
        return
    with source.open("rb") as file:
        write_large(to, iter(partial(file.read, LARGE_BYTES), b""))


def _try_link(source: Path, to: Path) -> bool:
    try:
        os.link(source, to)
    except OSError as error:
        if error.errno not in {*NO_LINK_ERRORS, errno.EXDEV}:
            raise
        return False
    return True


def create_file(path: Path, data: Data, *, sync: bool = True, mode: int = 0o644) -> None:
    """Create a file, or raise FileExistsError. Readers may see an incomplete file."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        write_all(fd, data)
        if sync:
            os.fsync(fd)
    finally:
        os.close(fd)


@contextlib.contextmanager
def temporary_beside(path: Path) -> Iterator[Path]:
    """Yield an unused path beside `path`. Any file there is removed after the block."""
    temporary_path = path.with_name(f".{path.name}.{secrets.token_hex(4)}.aside")
    try:
        yield temporary_path
    finally:
        with contextlib.suppress(OSError):
            temporary_path.unlink(missing_ok=True)


def is_vacant(directory: Location) -> bool:
    """Return whether the directory is empty, apart from temporary files of killed writers."""
    return all(TEMPORARY_NAME.fullmatch(entry.name) for entry in directory.iterdir())


def remove_temporary_files(directory: Path, *, age_s: float = TEMPORARY_AGE_S) -> int:
    """Remove temporary files that killed writers left; return how many.

    Files modified within `age_s` may still have a writer and are kept.
    """
    removed = 0
    limit_s = time.time() - age_s
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            is_temporary = TEMPORARY_NAME.fullmatch(entry.name) and entry.is_file(follow_symlinks=False)
            if is_temporary and entry.stat(follow_symlinks=False).st_mtime <= limit_s:
                os.unlink(entry.path)
                removed += 1
    return removed


def try_lock(fd: int) -> bool:
    """Lock a file exclusively until `fd` is closed; return False if another process holds the lock.

    Returns True if the file system has no locks.
    """
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                return False
            time.sleep(LOCK_WAIT_S / 50)
        except OSError:
            return True
        else:
            return True


def is_locked(path: Path) -> bool:
    """Return whether a process has locked the file. True if it cannot be opened.

    On a file system without locks, a file counts as locked if it was modified within QUIET_S.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return True
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRORS:
            age_s = time.time() - os.fstat(fd).st_mtime
            return age_s < QUIET_S
        return True
    else:
        return False
    finally:
        os.close(fd)
