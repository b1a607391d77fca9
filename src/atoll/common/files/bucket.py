"""Objects in S3, GCS or Azure, with the part of `pathlib.Path` that a run's store needs.

Objects cannot grow. A `.jsonl` file is therefore a folder of segments, each named `<start>-<stop>` after the offsets
of its bytes. Segments may overlap, which makes it safe to repeat a write, and to join small segments while others read:

    0-100, 100-130           after two writes
    0-100, 100-130, 0-130    while they are joined; a reader prefers the longest
    0-130                    afterward
"""

import contextlib
import errno
import io
import logging
import os
import re
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from stat import S_ISDIR, S_ISREG
from typing import Any, BinaryIO, Literal, NamedTuple

from atoll.common.files import bucket_client
from atoll.common.files.bucket_client import (
    CREDENTIALS,
    PATIENT,
    PROMPT,
    Patience,
    check_variables,
    explain_refusal,
    patience_for,
    raising_os_errors,
)
from atoll.common.wait_notice import reporting_wait
from atoll.errors import SCHEME, ConfigError, RunError, is_installed

URL = re.compile(r"(s3|gs|az)://([\w.-]+)((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
"""Matches a scheme, a bucket, and a key in which no name is `.` or `..`."""
SEGMENT = re.compile(r"(\d{12})-(\d{12})")
READ_BUFFER_BYTES_MAX = 1024 * 1024
PIECE_BYTES = 16 * 1024 * 1024
"""Size of one request of a large transfer. Each has its own timeout."""
COPY_BYTES_MAX = 5 * 10**9
"""Largest object that S3 copies in one request."""
POLL_MIN_S = 1.0
REQUESTS_AT_ONCE = 16
PARTS_AT_ONCE = 4
"""Parts of one large upload that are in flight."""
ABSENT_MODE = 0
"""Stands for the mode of a missing file. A real mode always includes the file's type."""
ATTEMPTS = 3


class Stat(NamedTuple):
    """Size and Unix time of the last change, named as in `os.stat_result`."""

    st_size: int
    st_mtime: float


class _Piece(NamedTuple):
    """An object that holds the bytes of a file from `start` to `stop`."""

    start: int
    stop: int
    key: str
    mtime_s: float


class _Span(NamedTuple):
    """The bytes to read from one piece. The offsets are those in the whole file."""

    piece: _Piece
    start: int
    stop: int


@cache
def _warn_of_slow_store(bucket: str) -> None:
    """Warn once for each bucket."""
    logging.getLogger("atoll").warning(
        "waiting for bucket %s, which is slow or unreachable; if this lasts, check its endpoint and the network", bucket
    )


@dataclass(frozen=True, order=True)
class BucketPath:
    """An object or a prefix. Methods raise OSError, which is a BlockingIOError if the store may answer later."""

    scheme: str
    bucket: str
    key: str

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.key}".rstrip("/")

    def __truediv__(self, name: str) -> BucketPath:
        return replace(self, key=f"{self.key}/{name}".lstrip("/"))

    @property
    def name(self) -> str:
        return str(self).rpartition("/")[2]

    @property
    def parent(self) -> BucketPath:
        return replace(self, key=self.key.rpartition("/")[0])

    def resolve(self) -> BucketPath:
        return self

    def _request_once(self, send: Callable[[Any], Any], patience: Patience) -> Any:
        """Call `send` with the bucket's client, and return the result."""
        with raising_os_errors(str(self)):
            return send(bucket_client.client_of(self.scheme, self.bucket, patience))

    def _request(self, send: Callable[[Any], Any], patience: Patience = PROMPT) -> Any:
        """Like `_request_once`, for a request that is safe to repeat.

        It is repeated if the library has given up early. That happens after a stray 403, and after the timeout of a
        conditional write or a deletion.
        """
        deadline_s = time.monotonic() + patience.retry_s
        with reporting_wait(lambda: _warn_of_slow_store(self.bucket)):
            for _ in range(ATTEMPTS - 1):
                try:
                    return self._request_once(send, patience)
                except BlockingIOError:
                    if time.monotonic() >= deadline_s:
                        raise
            return self._request_once(send, patience)

    # ------------------------------------------------------------ listings and metadata

    def _listing(self) -> Any:
        return self._request(lambda store: store.list_with_delimiter(self.key or None))

    def iterdir(self) -> Iterator[BucketPath]:
        listing = self._listing()
        keys = {item["path"] for item in listing["objects"]}
        keys.update(listing["common_prefixes"])
        keys.discard(self.key)
        return (replace(self, key=key) for key in sorted(keys))

    def glob(self, pattern: str) -> Iterator[BucketPath]:
        """Yield the matching entries of this folder only."""
        return (path for path in self.iterdir() if fnmatchcase(path.name, pattern))

    def _pieces(self) -> list[_Piece]:
        """Return the objects that make up this file: its complete segments, or the one object of a plain file."""
        if not self.key.endswith(".jsonl"):
            item = self._request(lambda store: store.head(self.key))
            return [_Piece(0, item["size"], self.key, item["last_modified"].timestamp())]
        pieces = []
        for item in self._listing()["objects"]:
            name = item["path"].rpartition("/")[2]
            offsets = SEGMENT.fullmatch(name)
            if offsets is None:
                continue
            start, stop = map(int, offsets.groups())
            if item["size"] == stop - start:
                pieces.append(_Piece(start, stop, item["path"], item["last_modified"].timestamp()))
        if not pieces:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return pieces

    def stat(self) -> Stat:
        pieces = self._pieces()
        return Stat(st_size=max(piece.stop for piece in pieces), st_mtime=max(piece.mtime_s for piece in pieces))

    def is_file(self) -> bool:
        try:
            return bool(self.key and self._pieces())
        except FileNotFoundError:
            return False

    def is_dir(self) -> bool:
        return any(self.iterdir())

    def exists(self) -> bool:
        return self.is_file() or self.is_dir()

    # ------------------------------------------------------------ reading

    def open(self, mode: Literal["rb"], buffering: int = PIECE_BYTES) -> BinaryIO:
        """Open the file for reading. Bytes that are appended later may not be visible."""
        return io.BufferedReader(_Reader(self), min(buffering, READ_BUFFER_BYTES_MAX))

    def read_bytes(self) -> bytes:
        with self.open("rb") as file:
            return file.read()

    def _read(self, span: _Span) -> memoryview:
        start = span.start - span.piece.start
        end = span.stop - span.piece.start
        patience = patience_for(min(span.stop, span.piece.stop) - span.start)
        data = self._request(lambda store: store.get_range(span.piece.key, start=start, end=end), patience)
        return memoryview(data)

    # ------------------------------------------------------------ writing

    def mkdir(self, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        """Do nothing: a prefix exists once it has an object."""

    def put(self, data: bytes) -> None:
        """Replace the object. It changes completely or not at all."""
        self._request(lambda store: store.put(self.key, data), patience_for(len(data)))

    def upload(self, content: Path | Iterable[Any], parts_at_once: int = PARTS_AT_ONCE) -> None:
        """Like `put`, for a local file or for chunks of any size."""
        options = {"chunk_size": PIECE_BYTES, "max_concurrency": parts_at_once}
        self._request_once(lambda store: store.put(self.key, content, **options), PATIENT)

    def create(self, data: bytes, attempts: int = ATTEMPTS) -> bool:
        """Create the object unless it exists; return whether it holds `data` now."""
        options = {"mode": "create", "use_multipart": False}
        try:
            self._request(lambda store: store.put(self.key, data, **options), patience_for(len(data)))
        except OSError as error:
            # A write that timed out may have succeeded, so the existing object may be our own.
            try:
                return self.read_bytes() == data
            except FileNotFoundError:
                if not isinstance(error, FileExistsError):
                    raise error from None
            # Retry: S3 also reports a conflict (409) during another write of this object, which may yet fail.
            if not attempts:
                raise OSError(errno.EAGAIN, "the store returned a conflict", str(self)) from None
            return self.create(data, attempts - 1)
        return True

    def write_segment(self, start: int, data: bytes) -> BucketPath:
        """Write bytes of a `.jsonl` file that has one writer, and return their object."""
        segment = self / f"{start:012d}-{start + len(data):012d}"
        if not segment.create(data):
            raise FileExistsError(errno.EEXIST, "it has another writer", str(self))
        return segment

    def copy_to(self, other: BucketPath) -> None:
        """Copy the object. A large one, or one for another bucket, passes through this machine."""
        if self.stat().st_size > COPY_BYTES_MAX or (other.scheme, other.bucket) != (self.scheme, self.bucket):
            with self.open("rb") as file:
                other.upload(_read_in_thread(file))
            return
        self._request_once(lambda store: store.copy(self.key, other.key), PATIENT)

    def unlink(self, missing_ok: bool = True) -> None:
        self.remove([self])

    def rmdir(self) -> None:
        """Do nothing: a prefix disappears with its last object."""

    def remove(self, objects: Sequence[BucketPath]) -> None:
        """Remove many objects of this bucket at once."""
        with contextlib.suppress(FileNotFoundError):
            self._request(lambda store: store.delete([path.key for path in objects]))

    def remove_tree(self) -> None:
        """Remove all objects below this prefix."""
        listing = self._request(lambda store: store.list(self.key).collect(), PATIENT)
        self.remove([replace(self, key=item["path"]) for item in listing])


class _Reader(io.RawIOBase):
    """Reads the pieces of a file, several at once if they are small."""

    def __init__(self, path: BucketPath) -> None:
        self._path = path
        self._pieces = path._pieces()
        self._offset = 0
        self._fetched = memoryview(b"")
        """Bytes from `_offset` on that are already downloaded."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        assert whence != os.SEEK_END
        if whence == os.SEEK_CUR:
            offset += self._offset
        if offset != self._offset:
            self._offset = offset
            self._fetched = memoryview(b"")
        return self._offset

    def readinto(self, buffer: Any) -> int:
        if not self._fetched:
            try:
                self._fetched = self._fetch()
            except FileNotFoundError:  # the writer has joined these segments meanwhile
                self._pieces = self._path._pieces()
                self._fetched = self._fetch()
        count = min(len(buffer), len(self._fetched))
        buffer[:count] = self._fetched[:count]
        self._fetched = self._fetched[count:]
        self._offset += count
        return count

    def _fetch(self) -> memoryview:
        """Download the next bytes. The result is empty at the end of the file."""
        first = self._pieces[0]
        is_small_object = first.key == self._path.key and 0 < first.stop < PIECE_BYTES
        if self._offset == 0 and is_small_object:
            # Read the whole object in one request, ignoring its known size. The object may have been replaced since
            # that size was read, and several requests could mix two versions.
            data = self._path._read(_Span(first, 0, PIECE_BYTES))
            self._pieces = [first._replace(stop=len(data))]
            return data
        spans = self._next_spans()
        if not spans and any(piece.start > self._offset for piece in self._pieces):
            self._recheck_gap()
            return self._fetch()
        if len(spans) == 1:
            return self._path._read(spans[0])
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            return memoryview(b"".join(pool.map(self._path._read, spans)))

    def _next_spans(self) -> list[_Span]:
        """Return consecutive spans from the current offset on, with at most PIECE_BYTES in all."""
        spans: list[_Span] = []
        start = self._offset
        limit = self._offset + PIECE_BYTES
        # Of the pieces with the same start, the longest comes first.
        for piece in sorted(self._pieces, key=lambda piece: (piece.start, -piece.stop)):
            stop = min(piece.stop, limit)
            if piece.start <= start < stop and len(spans) < REQUESTS_AT_ONCE:
                spans.append(_Span(piece, start, stop))
                start = stop
        return spans

    def _recheck_gap(self) -> None:
        """List the segments again, and raise OSError if no segment covers the current offset.

        A listing can miss a segment while the writer joins segments.
        """
        self._pieces = self._path._pieces()
        if not any(piece.start <= self._offset < piece.stop for piece in self._pieces):
            raise OSError(errno.EIO, f"its bytes from {self._offset} on are missing", str(self._path))


Location = Path | BucketPath
"""A file or folder in a run's store."""


def parse_location(text: str, name: str = "run") -> Location:
    """Return the directory or bucket with this name, without accessing it. Raises ConfigError or RunError."""
    url_start = SCHEME.match(text)
    if url_start is None:
        return Path(text)
    url = URL.fullmatch(text)
    if url is None:  # The error does not quote the text, because it may hold a password.
        raise ConfigError(
            f"{name}={url_start[0]}... must be a directory, or s3://, gs:// or az://BUCKET/PATH with only letters, "
            "digits and ._=+- in its names"
        )
    if not is_installed("obstore"):
        raise RunError(f"{name}={text} needs obstore: pip install obstore")
    scheme, bucket, key = url.groups()
    check_variables(scheme)
    return BucketPath(scheme, bucket, key.lstrip("/"))


def location_of(text: str, name: str = "run") -> Location:
    """Return the directory or bucket that a user has named. Raises ConfigError, or RunError if it cannot be read."""
    path = parse_location(text, name)
    if isinstance(path, Path):
        return path
    try:
        path.is_dir()
    except OSError as error:
        raise RunError(f"{path} cannot be read: {explain_refusal(path.scheme, str(error.strerror))}") from None
    return path


def _read_in_thread(file: BinaryIO) -> Iterator[bytes]:
    """Yield a file's pieces for an upload. Another thread reads them, because obstore cannot nest its calls."""
    with ThreadPoolExecutor(1) as pool:
        while piece := pool.submit(file.read, PIECE_BYTES).result():
            yield piece


def local_folder(path: Location) -> Path:
    """Return where this machine keeps the logs and locks that belong to `path`. For a directory, that is `path`."""
    if isinstance(path, Path):
        return path
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    return state / "atoll" / path.scheme / path.bucket / path.key


def is_bucket(text: str) -> bool:
    """Return whether a user has named a bucket, and not a directory or a syncer."""
    return text.partition("://")[0] in CREDENTIALS and "://" in text


def has_file(path: Location) -> bool:
    """Like `path.is_file()`, but raise OSError if the store cannot tell. Python's own method would return False."""
    return path.is_file() if isinstance(path, BucketPath) else S_ISREG(_mode_of(path))


def has_folder(path: Location) -> bool:
    """Like `path.is_dir()`, but raise OSError if the store cannot tell."""
    return path.is_dir() if isinstance(path, BucketPath) else S_ISDIR(_mode_of(path))


def is_present(path: Location) -> bool:
    """Like `path.exists()`, but raise OSError if the store cannot tell."""
    return path.exists() if isinstance(path, BucketPath) else _mode_of(path) != ABSENT_MODE


def make_folder(path: Location, *, parents: bool = False, private: bool = False) -> None:
    """Like `path.mkdir(exist_ok=True)`, which takes a folder that the store fails to read for a file."""
    try:
        path.mkdir(0o700 if private else 0o777, parents=parents, exist_ok=True)
    except FileExistsError:
        if not has_folder(path):
            raise


def _mode_of(path: Path) -> int:
    try:
        return path.stat().st_mode
    except FileNotFoundError, NotADirectoryError:
        return ABSENT_MODE


def poll_s(path: Location, usual_s: float) -> float:
    """Return the polling interval for a store. A bucket is polled less often, because each request costs money."""
    return usual_s if isinstance(path, Path) else max(usual_s, POLL_MIN_S)
