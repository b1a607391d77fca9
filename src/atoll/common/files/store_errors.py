"""Decides what an error of a run's store means, and how long a syncer waits for it to end.

Only the store's answer that there is no such file means absence, and only bytes that were read can be damaged. Any
other error leaves the question open, so a reader passes it on, and never acts on a guess. `Path.exists`, `is_file`,
`mkdir` and `glob` hide errors; use `is_present`, `has_file` and `make_folder` from bucket.py, and `iterdir`.
"""

import errno
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from atoll.common.files.bucket import Location
from atoll.errors import AtollError, RunError

STORE_WAIT_S = 300.0
"""Seconds for which a file is tried again."""
RETRY_S = 1.0
DISK_ERRORS = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EINTR})
NETWORK_ERRORS = frozenset({errno.EAGAIN, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.EHOSTDOWN})
"""Errors of a bucket, which are all EAGAIN, and of NFS, SMB and FUSE."""
SHORTAGE_ERRORS = frozenset({errno.ENOMEM, errno.EMFILE, errno.ENFILE})
TEMPORARY_ERRORS = DISK_ERRORS | NETWORK_ERRORS | SHORTAGE_ERRORS
WAIT_FOR_STORE = "repeat the command once the store works"


def os_error_in(error: BaseException) -> OSError | None:
    """Return the error itself if it is an OSError, or else the one that has caused it."""
    if isinstance(error, OSError):
        return error
    return None if error.__cause__ is None else os_error_in(error.__cause__)


def is_temporary(error: BaseException) -> bool:
    """Return whether an error, or its cause, may end by itself, unlike a wrong path or permission."""
    cause = os_error_in(error)
    return cause is not None and cause.errno in TEMPORARY_ERRORS


def remedy_for(error: BaseException, otherwise: str) -> str:
    """Return the advice for an error. A temporary one must not make the user replace an intact file or path."""
    return WAIT_FOR_STORE if is_temporary(error) else otherwise


@contextmanager
def naming(file: Location) -> Iterator[None]:
    """Add the file's name to an OSError of this block. A failed read or sync of an open file has none."""
    try:
        yield
    except OSError as error:
        if error.errno is not None and error.filename is None:
            error.filename = str(file)
        raise


def read_start(file: Location, bytes_max: int) -> bytes:
    """Return a file's first bytes, so that a huge one cannot exhaust the memory. Raises OSError."""
    with naming(file), file.open("rb") as opened:
        return opened.read(bytes_max)


def describe_error(error: BaseException) -> str:
    """Return the file and the reason of an error, without a remedy."""
    cause = os_error_in(error)
    if cause is None or cause.filename is None:
        return str(error)
    return f"{cause.filename}: {cause.strerror}"


class StoreRetry:
    """Limits the time for which a syncer repeats work that keeps failing.

    `warn` receives one line at the first failure of a series.
    """

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._failing_since_s: float | None = None

    def record_success(self) -> None:
        self._failing_since_s = None

    def record_failure(self, error: AtollError | OSError, *, is_store_away: bool = False) -> None:
        """Return if the work should be repeated. Raises RunError, which names the file, after STORE_WAIT_S.

        No time counts while the whole store is away, because a new syncer could not even start then.
        """
        now_s = time.monotonic()
        failure = describe_error(error)
        if self._failing_since_s is None:
            limit = "until the store is back" if is_store_away else f"for up to {STORE_WAIT_S:.0f} s"
            self._warn(f"the run cannot be read or written ({failure}); trying again {limit}")
        if self._failing_since_s is None or is_store_away:
            self._failing_since_s = now_s
        if not is_store_away and now_s - self._failing_since_s >= STORE_WAIT_S:
            # Without a cause, no caller takes this error for a temporary one.
            raise RunError(f"{failure}, for {STORE_WAIT_S:.0f} s; repair that file, and repeat the command") from None


def is_store_away(run: Location) -> bool:
    """Return whether the whole store is unreachable or not mounted, instead of one file being unreadable."""
    try:
        return not any(run.iterdir())
    except OSError:
        return True


def wait_for_store[Result](work: Callable[[], Result], warn: Callable[[str], object]) -> Result:
    """Call `work` until it ends without a temporary error. Raises RunError after STORE_WAIT_S."""
    retry = StoreRetry(warn)
    while True:
        try:
            return work()
        except (AtollError, OSError) as error:
            if not is_temporary(error):
                raise
            retry.record_failure(error)
        time.sleep(RETRY_S)
