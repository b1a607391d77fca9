"""Objects in S3, GCS or Azure, with the part of `pathlib.Path` that a run's store needs.

Objects cannot grow. A `.jsonl` file is therefore a folder of segments named `<start>-<stop>`, by their offsets. They
may overlap, which makes it safe to repeat a write, and to join small segments while others read.
"""

from __future__ import annotations

import contextlib
import errno
import io
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import timedelta
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any, BinaryIO, Literal, NamedTuple

from atoll.errors import SCHEME, ConfigError, RunError, is_installed

CREDENTIALS = {
    "s3": "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION (for other providers also AWS_ENDPOINT)",
    "gs": "GOOGLE_APPLICATION_CREDENTIALS",
    "az": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
"""The variables that each kind of bucket reads, unless the machine has a role of its own."""
ENDPOINT_VARIABLES = {
    "s3": ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"),
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURITE_BLOB_STORAGE_URL"),
}
HEADER_VARIABLES = {
    "s3": ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION"),
    "az": ("AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_TOKEN"),
}
URL = re.compile(r"(s3|gs|az)://([\w.-]+)((?:/(?!\.\.?(?:/|$))[\w.=+-]+)*)/?", re.ASCII)
ENDPOINT = re.compile(r"https?://(?:[\w.-]+|\[[\da-f:.]+\])(?::(\d{1,5}))?(?:/[\w./~%:-]*)?", re.ASCII | re.IGNORECASE)
SEGMENT = re.compile(r"(\d{12})-(\d{12})")
CODE = re.compile(r"<Code>([A-Za-z]{1,60})</Code>|\b([45]\d\d [A-Z][A-Za-z ]{1,30})")
PIECE_BYTES = 16 * 1024 * 1024
"""Size of one request of a large transfer. Each has its own timeout."""
COPY_BYTES_MAX = 5 * 10**9
"""Largest object that S3 copies in one request."""
TIMEOUT_S = 60
POLL_MIN_S = 1.0
REQUESTS_AT_ONCE = 16
REFUSED_RETRIES = 2
MAYBE_EXPIRED = ", as it does for expired credentials"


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


@cache
def _store(root: str) -> Any:
    from obstore.store import from_url

    retries: Any = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}
    # As in Amazon's own tools, an endpoint with this scheme needs no further permission.
    is_plain = any(os.environ.get(name, "").startswith("http://") for name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL"))
    client: Any = {"timeout": timedelta(seconds=TIMEOUT_S), "allow_http": is_plain}
    return from_url(root, retry_config=retries, client_options=client)


@dataclass(frozen=True, order=True)
class BucketPath:
    """An object or a prefix. Methods raise OSError; EAGAIN if the store may answer later."""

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

    @contextlib.contextmanager
    def _asking(self) -> Iterator[Any]:
        """Yield the store. Its errors are not quoted, because they can hold signed requests and key IDs."""
        from obstore import exceptions

        try:
            yield _store(f"{self.scheme}://{self.bucket}")
        except FileNotFoundError:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self)) from None
        except exceptions.AlreadyExistsError:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(self)) from None
        except (exceptions.BaseError, ValueError, OSError) as error:
            codes = CODE.findall(str(error))
            answer = next((code for code, _ in codes if code), codes[0][1].strip() if codes else "")
            reason = f"the store returned {answer}" if answer else "the store is unreachable, or no credentials are set"
            if answer.startswith(("400", "403", "Expired")):  # the answer to a HEAD request has no details
                reason += MAYBE_EXPIRED
            raise OSError(errno.EAGAIN, reason, str(self)) from None

    def _query(self, read: Callable[[Any], Any], retries: int = REFUSED_RETRIES) -> Any:
        """Return `read(store)`. A stray 403, which the library never retries, must not end a standby."""
        try:
            with self._asking() as store:
                return read(store)
        except BlockingIOError as error:
            if not retries or not re.search("403|AccessDenied", str(error.strerror)):
                raise
        return self._query(read, retries - 1)

    # ------------------------------------------------------------ looking

    def _listing(self) -> Any:
        return self._query(lambda store: store.list_with_delimiter(self.key or None))

    def iterdir(self) -> Iterator[BucketPath]:
        found = self._listing()
        keys = {*found["common_prefixes"], *(each["path"] for each in found["objects"])} - {self.key}
        return (replace(self, key=key) for key in sorted(keys))

    def glob(self, pattern: str) -> Iterator[BucketPath]:
        """Yield the matching entries of this folder only."""
        return (each for each in self.iterdir() if fnmatchcase(each.name, pattern))

    def _pieces(self) -> list[_Piece]:
        if not self.key.endswith(".jsonl"):
            found = self._query(lambda store: store.head(self.key))
            return [_Piece(0, found["size"], self.key, found["last_modified"].timestamp())]
        pieces = [
            _Piece(int(span[1]), int(span[2]), each["path"], each["last_modified"].timestamp())
            for each in self._listing()["objects"]
            if (span := SEGMENT.fullmatch(each["path"].rpartition("/")[2]))
            and each["size"] == int(span[2]) - int(span[1])
        ]
        if not pieces:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        return pieces

    def stat(self) -> Stat:
        pieces = self._pieces()
        return Stat(max(each.stop for each in pieces), max(each.mtime_s for each in pieces))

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
        """Open the file as far as it is written now."""
        return io.BufferedReader(_Reader(self), min(buffering, 1024 * 1024))

    def read_bytes(self) -> bytes:
        with self.open("rb") as file:
            return file.read()

    def _read(self, piece: _Piece, start: int, stop: int) -> memoryview:
        span = {"start": start - piece.start, "end": stop - piece.start}
        return memoryview(self._query(lambda store: store.get_range(piece.key, **span)))

    # ------------------------------------------------------------ writing

    def mkdir(self, parents: bool = False, exist_ok: bool = False) -> None:
        """Do nothing: a prefix exists once it has an object."""

    def put(self, content: bytes | Path | Iterable[Any]) -> None:
        """Replace the object with bytes, a local file or chunks. It changes completely or not at all."""
        with self._asking() as store:
            store.put(self.key, content, chunk_size=PIECE_BYTES, max_concurrency=4)

    def create(self, data: bytes, attempts: int = 3) -> bool:
        """Create the object unless it exists; return whether it holds `data` now."""
        try:
            with self._asking() as store:
                store.put(self.key, data, mode="create", use_multipart=False)
        except OSError as error:
            # A write that timed out may have succeeded, and the library's retry then finds it.
            try:
                return self.read_bytes() == data
            except FileNotFoundError:
                if not isinstance(error, FileExistsError):
                    raise error from None
            # S3 also answers 409 while another write of this object is in progress, which may yet fail.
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
        """Copy the object within its bucket. A large one passes through this machine."""
        if self.stat().st_size > COPY_BYTES_MAX:
            with self.open("rb") as file, ThreadPoolExecutor(1) as pool:
                # The library cannot read from within its own upload, so another thread does.
                other.put(iter(lambda: pool.submit(file.read, PIECE_BYTES).result(), b""))
            return
        with self._asking() as store:
            store.copy(self.key, other.key)

    def unlink(self, missing_ok: bool = True) -> None:
        with contextlib.suppress(FileNotFoundError), self._asking() as store:
            store.delete(self.key)

    def rmdir(self) -> None:
        """Do nothing: a prefix disappears with its last object."""

    def remove(self, objects: Sequence[BucketPath]) -> None:
        """Remove many objects of this bucket at once."""
        with contextlib.suppress(FileNotFoundError), self._asking() as store:
            store.delete([each.key for each in objects])

    def remove_tree(self) -> None:
        """Remove all objects below this prefix."""
        with self._asking() as store:
            keys = [each["path"] for each in store.list(self.key).collect()]
        self.remove([replace(self, key=key) for key in keys])


class _Reader(io.RawIOBase):
    """Reads the pieces of a file, several at once if they are small."""

    def __init__(self, path: BucketPath) -> None:
        self._path = path
        self._pieces = path._pieces()
        self._offset = 0
        self._fetched = memoryview(b"")

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        assert whence != os.SEEK_END
        if (wanted := offset + self._offset * (whence == os.SEEK_CUR)) != self._offset:
            self._offset = wanted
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
        if self._offset == 0 and (only := self._pieces[0]).key == self._path.key and 0 < only.stop < PIECE_BYTES:
            # A small object may have been replaced since its size was read. One request sees only one version.
            data = self._path._read(only, 0, PIECE_BYTES)
            self._pieces = [only._replace(stop=len(data))]
            return data
        spans = list[tuple[_Piece, int, int]]()
        at = self._offset
        limit = self._offset + PIECE_BYTES
        for piece in sorted(self._pieces, key=lambda each: (each.start, -each.stop)):
            if piece.start <= at < min(piece.stop, limit) and len(spans) < REQUESTS_AT_ONCE:
                spans.append((piece, at, min(piece.stop, limit)))
                at = spans[-1][2]
        if not spans and any(piece.start > at for piece in self._pieces):
            self._refuse_gap()
            return self._fetch()
        if len(spans) == 1:
            return self._path._read(*spans[0])
        with ThreadPoolExecutor(REQUESTS_AT_ONCE) as pool:
            return memoryview(b"".join(pool.map(lambda span: self._path._read(*span), spans)))

    def _refuse_gap(self) -> None:
        """Raise OSError if a segment is missing. A listing can also miss one while segments are joined."""
        self._pieces = self._path._pieces()
        if not any(piece.start <= self._offset < piece.stop for piece in self._pieces):
            raise OSError(errno.EIO, f"its bytes from {self._offset} on are missing", str(self._path))


Location = Path | BucketPath
"""A place in a run's store."""


def location_of(text: str, name: str = "run") -> Location:
    """Return the directory or bucket that a user has named. Raises ConfigError, or RunError if it cannot be read."""
    if not (scheme := SCHEME.match(text)):
        return Path(text)
    if not (url := URL.fullmatch(text)):  # the text is not quoted, because it may hold a password
        raise ConfigError(
            f"{name}={scheme[0]}... must be a directory, or s3://, gs:// or az://BUCKET/PATH with only letters, "
            "digits and ._=+- in its names"
        )
    if not is_installed("obstore"):
        raise RunError(f"{name}={text} needs obstore: pip install obstore")
    _check_variables(url[1])
    path = BucketPath(url[1], url[2], url[3].lstrip("/"))
    try:
        path.is_dir()
    except OSError as error:
        remedy = "renew them, and set" if "Expired" in str(error.strerror) else "check its name, and"
        raise RunError(f"{path} cannot be read: {error.strerror}; {remedy} {CREDENTIALS[url[1]]}") from None
    return path


def _check_variables(scheme: str) -> None:
    """Raise ConfigError for variables that would make obstore panic. Errors omit the values, which may be secret."""
    for name in sorted(os.environ.keys() & ENDPOINT_VARIABLES.get(scheme, ())):
        if not (url := ENDPOINT.fullmatch(os.environ[name])) or int(url[1] or 0) > 65_535:
            raise ConfigError(f"{name} must be a URL such as https://example.org:9000; correct it, or unset it")
    for name in HEADER_VARIABLES.get(scheme, ()):
        if re.search(r'[^!-~]|[<>"]', os.environ.get(name, "")):
            raise ConfigError(f"{name} must be printable ASCII without spaces, quotes or angle brackets; set it again")


def local_folder(path: Location) -> Path:
    """Return the place for logs, locks and other files of this machine that belong to `path`."""
    if isinstance(path, Path):
        return path
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state")
    return state / "atoll" / path.scheme / path.bucket / path.key


def is_bucket(text: str) -> bool:
    """Return whether a user has named a bucket, and not a directory or a syncer."""
    return text.partition("://")[0] in CREDENTIALS and "://" in text


def is_unreachable(error: BaseException) -> bool:
    """Return whether an error, or its cause, comes from a store that may work again later."""
    return isinstance(error, BlockingIOError) or (error.__cause__ is not None and is_unreachable(error.__cause__))


def poll_s(path: Location, usual_s: float) -> float:
    """Return the polling interval for a store. Each request to a bucket costs money."""
    return usual_s if isinstance(path, Path) else max(usual_s, POLL_MIN_S)
