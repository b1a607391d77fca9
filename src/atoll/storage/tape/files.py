"""Writes and reads the tape, one JSON line per decision.

A line is {"i": number without gaps, "kind": class name in lower case, ...fields}. The tape is a folder of files named
`<term>-<part>.jsonl`. Each begins with a head (HeadLine in records.py) that lists the earlier files and how much of
each is valid. A new file begins with each term of a syncer, when a file has grown large, and after a failed sync:
unsynced lines are then written again to the new file, since a second sync of the old one may falsely succeed (R11).

The newest file with a complete head ends the tape. Readers ignore an incomplete last line there, left by a writer that
died; damage anywhere else is an error.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec

from atoll.common.atomic_files import QUIET_S, is_locked, sync_directory, try_lock, write_all
from atoll.common.bucket import BucketPath, Location, local_folder
from atoll.errors import DamagedError, RunError
from atoll.storage.directory.terms import newest_term
from atoll.storage.tape.records import TAPE_SCHEMA, HeadLine, Record, RunState, TapeFile
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.storage.tape.segments import Segments

LINE_BYTES_MAX = 64 * 1024 * 1024
FILE_BYTES_MAX = 8 * 1024 * 1024
"""Size after which a new file begins. A takeover reads the newest file several times."""
KINDS: dict[str, type] = {kind.__name__.lower(): kind for kind in get_args(Record)}

_encoder = msgspec.json.Encoder()
_decoders: dict[str, msgspec.json.Decoder[Any]] = {name: msgspec.json.Decoder(kind) for name, kind in KINDS.items()}


FILE_NAME = re.compile(r"\d{10}-\d{4}\.jsonl")


class _Head(msgspec.Struct):
    i: int
    kind: str


class _Schema(msgspec.Struct):
    """The field that a file's first line has in every version."""

    schema: int | str = "unknown"


_head_decoder = msgspec.json.Decoder(_Head)
_HEAD = re.compile(rb'\{"i":(\d{1,18}),"kind":"([a-z0-9]+)",')
"""Start of a line as `encode_line` writes it; avoids parsing the line twice."""


class Entry(NamedTuple):
    """One line. `record` is None if this version does not support the kind."""

    i: int
    kind: str
    record: Record | None
    stop_bytes: int
    """Offset of the next line in the file."""


def encode_line(i: int, record: Record) -> bytes:
    """Return a record as a line, including its newline."""
    try:
        body = _encoder.encode(record)
    except UnicodeEncodeError:  # a string holds a file name that is not UTF-8
        body = _encoder.encode(printable(msgspec.to_builtins(record)))
    return b'{"i":%d,"kind":"%s",' % (i, type(record).__name__.lower().encode()) + body[1:] + b"\n"


def printable(value: Any) -> Any:
    """Recursively escape characters that UTF-8 cannot encode, as in `\\udcff`. File names may hold any bytes."""
    if isinstance(value, dict):
        return {name: printable(each) for name, each in value.items()}
    if isinstance(value, list | tuple):
        return [printable(each) for each in value]
    return value.encode(errors="backslashreplace").decode() if isinstance(value, str) else value


def decode_line(line: bytes) -> tuple[int, str, Record | None]:
    """Return (i, kind, record). Raises msgspec.DecodeError if the line is damaged."""
    found = _HEAD.match(line)
    if found is not None:
        i = int(found[1])
        kind = found[2].decode()
    else:
        head = _head_decoder.decode(line)
        i = head.i
        kind = head.kind
    decoder = _decoders.get(kind)
    record: Any = decoder.decode(line) if decoder is not None else None
    if decoder is None:
        _head_decoder.decode(line)  # lines of unknown kinds may be damaged too
    return i, kind, record


# ------------------------------------------------------------------------------------------------ reading


def tape_file(term: int, part: int) -> str:
    """Return the name of a tape file; names sort in tape order."""
    return f"{term:010d}-{part:04d}.jsonl"


def tape_files(folder: Location, lost: list[str] | None = None) -> list[TapeFile]:
    """Return the tape's files in order, or none before it begins. The last has size -1, since it may still grow.

    Raises DamagedError if the newest file is damaged. If `lost` is given, the error text is added there instead, and
    the previous file ends the tape.
    """
    found = _newest(folder, lost)
    return [] if found is None else [*found[1].earlier, TapeFile(found[0], -1)]


def _newest(folder: Location, lost: list[str] | None) -> tuple[str, HeadLine] | None:
    for name in sorted(_names(folder), reverse=True):
        with (folder / name).open("rb") as file:
            line = file.readline(LINE_BYTES_MAX)
        if not line.endswith(b"\n"):
            continue  # the file's writer died while creating it
        try:
            schema = msgspec.json.decode(line, type=_Schema).schema
            record = decode_line(line)[2] if schema == TAPE_SCHEMA else None
        except msgspec.DecodeError as error:
            damage = f"{folder / name} is damaged at byte 0 ({error})"
            if lost is None:
                raise DamagedError(damage) from error
            lost.append(damage)
            continue
        if not isinstance(record, HeadLine):
            raise RunError(
                f"{folder / name} has schema {schema}, but this version of Atoll reads {TAPE_SCHEMA}; "
                "install the version that wrote it"
            )
        return name, record
    return None


def _names(folder: Location) -> list[str]:
    try:
        return [each.name for each in folder.iterdir() if FILE_NAME.fullmatch(each.name)]
    except FileNotFoundError:
        return []


class TapeReader:
    """Reads a tape incrementally, across its files."""

    def __init__(self, folder: Location, *, first: int = 0, skip: int = 0) -> None:
        """first: index of the file to begin with. -1 is the newest, whose head has the committed fragments.

        skip: number of the first line that `entries` yields.
        """
        self._first = first
        self._skip = skip
        self._folder = folder
        self._name = ""
        self._stop_bytes = 0
        self._next = -1 if first else 0
        self._files: list[TapeFile] = []

    @property
    def at_newest(self) -> bool:
        """Whether it is reading the newest file."""
        return not self._files or self._name == self._files[-1].name

    @property
    def files_begun(self) -> int:
        """Index of the file after the one that it is reading."""
        return sum(each.name <= self._name for each in self._files)

    def entries(self, stop: int | None = None) -> Iterator[Entry]:
        """Yield the lines since the last call, from the files below index `stop`. Raises DamagedError or OSError."""
        self._find_files()
        for file in self._files[:stop]:
            if file.name < self._name:
                continue
            if file.name > self._name:
                self._name = file.name
                self._stop_bytes = 0
            yield from self._read(file)

    def _find_files(self) -> None:
        """Check for new files."""
        names = _names(self._folder)
        if not self._files or max(names, default="") != self._files[-1].name:
            files = tape_files(self._folder)
            if self._next < 0 and files:
                self._name = files[self._first].name
            self._files = files

    def _read(self, file: TapeFile) -> Iterator[Entry]:
        path = self._folder / file.name
        for entry in read_lines(path, self._stop_bytes, file.size_bytes):
            self._stop_bytes = entry.stop_bytes
            # A new term reuses the numbers of lines that the last one wrote but never stored.
            is_new_term = isinstance(entry.record, HeadLine) and file.name.endswith("-0000.jsonl")
            if self._next < 0 or (is_new_term and entry.i < self._next):
                self._next = entry.i
            if entry.i < self._next:
                continue  # this line was repeated after a failed sync
            if entry.i != self._next:
                missing = f"{path} jumps from line {self._next - 1} to {entry.i} before byte {entry.stop_bytes}"
                raise DamagedError(f"{missing}: lines are missing")
            self._next += not isinstance(entry.record, HeadLine)
            if entry.i >= self._skip:
                yield entry


def read_lines(path: Location, start_bytes: int = 0, size_bytes: int = -1) -> Iterator[Entry]:
    """Yield complete lines of one file from `start_bytes` to `size_bytes` (-1: its end)."""
    stop = start_bytes
    with path.open("rb") as file:
        file.seek(start_bytes)
        while (size_bytes < 0 or stop < size_bytes) and (line := file.readline(LINE_BYTES_MAX)):
            if not line.endswith(b"\n"):
                return
            try:
                i, kind, record = decode_line(line)
            except msgspec.DecodeError as error:
                if not file.read(1):
                    return
                raise DamagedError(f"{path} is damaged at byte {stop} ({error})") from error
            stop += len(line)
            yield Entry(i, kind, record, stop)


def read_tape(folder: Location) -> Iterator[Entry]:
    """Yield all complete lines, including heads."""
    return TapeReader(folder).entries()


def read_past(
    folder: Location, warn: Callable[[str], None], first: int = 0, stop: int | None = None
) -> Iterator[Entry]:
    """Yield all complete lines of a run in progress, from the file at index `first` to below `stop`.

    If an older file is damaged, its rest is skipped and `warn` is called: the newest file begins with the run's state.
    Raises RunError if the newest file is damaged.
    """
    reader = TapeReader(folder, first=first)
    try:
        yield from reader.entries(stop)
    except RunError as error:
        if reader.at_newest:
            raise
        warn(f"{error.damage}; the run continues, but its figures lack the rest of that file")
        yield from read_past(folder, warn, reader.files_begun, stop)


def newest_file(folder: Location) -> Location | None:
    """Return the file that is being written, or None without one."""
    name = max(_names(folder), default=None)
    return None if name is None else folder / name


def lock_of(folder: Location) -> Path | None:
    """Return the file that the newest syncer has locked, if this machine can see it."""
    newest = newest_file(folder)
    return None if newest is None or not local_folder(newest).exists() else local_folder(newest)


def _last_sign_s(folder: Location) -> float:
    """Return the Unix time of the newest line or heartbeat, or else that of the run's creation."""
    newest = newest_file(folder)
    term = newest_term(folder.parent)
    written = newest or (folder.parent if isinstance(folder, Path) else folder.parent / "run.toml")
    return max(written.stat().st_mtime, 0.0 if term is None else term[1])


def is_written(folder: Location) -> bool:
    """Whether a running syncer has this tape open or is about to. True if that cannot be determined."""
    # Locks of other machines may be invisible on a network file system, but their writes are not.
    if (lock := lock_of(folder)) is not None and is_locked(lock):
        return True
    return time.time() - _last_sign_s(folder) < QUIET_S and not is_closed(folder)


def is_closed(folder: Location) -> bool:
    """Whether the run was paused or has ended in good order, and has not continued since."""
    found = newest_term(folder.parent)
    return found is not None and found[0].released


def outage_ns(folder: Location, standing: RunState, *, paused: bool) -> int:
    """Return for how long a run has had no syncer. Time in which it was paused and nobody trained does not count."""
    newest = newest_file(folder)
    trains_on = any(session.state in ("ready", "excluded") for session in standing.sessions)
    if newest is None or (paused and not trains_on):
        return 0
    return max(0, time.time_ns() - int(newest.stat().st_mtime * 1e9))


# ------------------------------------------------------------------------------------------------ writing


class Past(NamedTuple):
    """The tape of an existing run, up to the syncer that continues it."""

    standing: RunSnapshot
    files: tuple[TapeFile, ...] = ()
    """Tape files with their valid sizes."""
    lines: int = 0
    last_ns: int = 0
    """Time of the last line."""
    damage: str = ""
    """Reason why later lines cannot be read."""


def past_of(folder: Location, steps_max: int, *, until_damage: bool = False) -> Past:
    """Read a tape from its newest head on. steps_max: see `storage.tape.run_snapshot.RunSnapshot`.

    Raises RunError if it is damaged. until_damage: return the lines before the damage instead.
    """
    standing = RunSnapshot(steps_max)
    lines = 0
    last_ns = 0
    stop = 0
    lost: list[str] = []
    files = tape_files(folder, lost if until_damage else None)
    if not files:
        return Past(standing)
    try:
        for entry in read_lines(folder / files[-1].name):
            stop = entry.stop_bytes
            lines = entry.i + (not isinstance(entry.record, HeadLine))
            if entry.record is not None:
                standing.feed(entry.record)
                last_ns = max(last_ns, entry.record.now_ns)
    except RunError as error:
        if not until_damage:
            raise
        lost.append(error.damage)
    return Past(standing, (*files[:-1], TapeFile(files[-1].name, stop)), lines, last_ns, "; ".join(lost))


class Tape:
    """Writes the tape for one term. Only one process may write; `flush` and `append` may run in different threads.

    past: the tape of an existing run to continue. fence: raises FencedError if another syncer has taken over the run.
    For a bucket, the file on this machine is only a lock and a buffer.
    """

    def __init__(
        self,
        folder: Location,
        term: int,
        holder: str,
        past: Past | None = None,
        *,
        fence: Callable[[], None] = lambda: None,
        file_bytes_max: int = FILE_BYTES_MAX,
    ) -> None:
        past = past or Past(RunSnapshot())
        self._folder = folder
        self._term = term
        self._holder = holder
        self._fence = fence
        self._segments: Segments | None = None
        self._file_bytes_max = file_bytes_max
        local_folder(folder).mkdir(exist_ok=True)
        sync_directory(folder.parent)
        if _names(folder) and not past.files:
            raise RunError(f"{folder} holds the tape of a run that has begun; choose another directory")
        self._lock = threading.Lock()
        self._flushing = threading.Lock()
        self._fd = -1
        self._stop_bytes = self._flushed_bytes = 0
        self._part = self._newest_part = -1
        self._suspect = False
        """Whether a sync of the current file has failed. Retrying may falsely succeed, so a new file is needed."""
        self._next = past.lines
        self._last_ns = past.last_ns
        """Time of the run's last line."""
        self._earlier = list(past.files)
        self._standing = past.standing
        """State up to the last synced line."""
        self._unsynced: list[tuple[bytes, Record]] = []
        """Lines written since then."""
        self._begin_file()

    @property
    def lines(self) -> int:
        """Number of lines written so far, without heads."""
        return self._next

    @property
    def stored(self) -> RunSnapshot:
        """The state up to the last stored line. `flush` changes it."""
        return self._standing

    def _begin_file(self) -> None:
        """Continue in a new, synced file that repeats all unsynced lines. Raises OSError."""
        # A reader may have seen a file whose creation failed, so its name is not reused.
        self._newest_part += 1
        if not FILE_NAME.fullmatch(tape_file(self._term, self._newest_part)):  # no reader would find it
            raise RunError(f"this syncer has used up its file names in {self._folder}; start it again")
        with self._lock:
            part = self._newest_part
            first = self._next - len(self._unsynced)
            count = len(self._unsynced)
        earlier = self._earlier
        if self._fd >= 0:
            earlier = [*earlier, TapeFile(tape_file(self._term, self._part), self._flushed_bytes)]
        head = HeadLine(
            TAPE_SCHEMA,
            self._last_ns,
            self._term,
            self._holder,
            tuple(earlier),
            self._standing.committed.rows(),
            self._standing.record(),
            self._standing.committed.checkpoints,
        )
        path = self._folder / tape_file(self._term, part)
        data = encode_line(first, head) + b"".join(line for line, _ in self._unsynced[:count])
        # The store may stall, so `append` must go on meanwhile.
        fd = _begin(path, data) if isinstance(path, Path) else self._begin_in_bucket(path, data)
        with self._lock:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd = fd
            self._part = part
            self._earlier = earlier
            self._suspect = True
            self._stop_bytes = self._flushed_bytes = len(data)
            self._mark_synced(count)
            write_all(fd, newer := b"".join(line for line, _ in self._unsynced))
            self._stop_bytes = len(data) + len(newer)
            self._suspect = False

    def _begin_in_bucket(self, path: BucketPath, data: bytes) -> int:
        self._suspect = True  # a write that fails may still have created the file, which then ends the current one
        segments = Segments(path)
        segments.write(0, data)
        self._segments = segments
        for earlier in local_folder(path.parent).glob("*.jsonl"):
            earlier.unlink(missing_ok=True)
        return _begin(local_folder(path), data)

    def _mark_synced(self, count: int) -> None:
        for _, record in self._unsynced[:count]:
            self._standing.feed(record)
        del self._unsynced[:count]

    def append(self, record: Record, *, sync: bool = False) -> None:
        """Write a line, and with `sync` wait until it is on disk. On OSError (disk full) nothing of it remains."""
        with self._lock:
            line = encode_line(self._next, record)
            os.lseek(self._fd, self._stop_bytes, os.SEEK_SET)
            before = os.fstat(self._fd)
            try:
                write_all(self._fd, line)
            except OSError:
                os.ftruncate(self._fd, self._stop_bytes)
                # Readers use the file's modification time as the age of its newest line.
                os.utime(self._fd, ns=(before.st_atime_ns, before.st_mtime_ns))
                raise
            self._next += 1
            self._last_ns = max(self._last_ns, record.now_ns)
            self._stop_bytes += len(line)
            self._unsynced.append((line, record))
        if sync:
            self.flush()

    def flush(self) -> None:
        """Store all lines, then check that no other syncer has taken over.

        If this returns, the lines are committed: a later syncer takes its term before it reads, so it sees them (R13).

        Raises FencedError, or OSError: unsynced lines may then be lost, and the next call writes them again.
        """
        self._store()
        self._fence()

    def _store(self) -> None:
        with self._flushing:
            with self._lock:
                stop = self._stop_bytes
                count = len(self._unsynced)
            if not count:
                return
            if not self._synced(stop):
                self._begin_file()
                return
            with self._lock:
                self._flushed_bytes = stop
                self._mark_synced(count)
            if stop > self._file_bytes_max:
                with contextlib.suppress(OSError):  # without disk space, the current file stays in use
                    self._begin_file()

    def _synced(self, stop: int) -> bool:
        """Sync the current file up to this offset; return False if a new file is needed. Raises OSError."""
        if self._segments is not None and not self._suspect:
            self._segments.write(
                self._flushed_bytes, os.pread(self._fd, stop - self._flushed_bytes, self._flushed_bytes)
            )
            return True
        try:
            if not self._suspect:
                os.fdatasync(self._fd)
        except OSError:
            self._suspect = True
        return not self._suspect

    def close(self) -> None:
        """Store the last lines and close. Does nothing when closed."""
        if self._fd >= 0:
            try:
                self._store()
                if self._segments is not None:
                    self._segments.close()
            finally:
                os.close(self._fd)
                self._fd = -1


def _begin(path: Path, data: bytes) -> int:
    """Create a file with `data`, lock and sync it, and return its descriptor."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644)
    try:
        if not try_lock(fd):
            raise RunError(f"another syncer is writing {path}; stop it, or choose another directory")
        write_all(fd, data)
        os.fsync(fd)
        sync_directory(path.parent)
    except BaseException:
        os.close(fd)
        with contextlib.suppress(OSError):
            path.unlink()
        raise
    return fd
