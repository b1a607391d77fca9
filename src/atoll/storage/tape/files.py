"""Writes and reads the tape, one JSON line per decision.

A line is {"i": number without gaps, "kind": class name in lower case, ...fields}. The tape is a folder of files named
`<term>-<part>.jsonl`. Each begins with a head (HeadLine in records.py) that lists the earlier files and how much of
each is valid. A new file begins with each term of a syncer, when a file has grown large, and after a failed sync:
unsynced lines are then written again to the new file, since a second sync of the old one may falsely succeed (R11).

The newest file with a complete head ends the tape. Readers ignore an incomplete last line there, left by a writer that
died; damage anywhere else is an error.
"""

import contextlib
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple, get_args

import msgspec

from atoll.common.files.atomic_files import QUIET_S, is_locked, sync_directory, try_lock, write_all, write_atomic
from atoll.common.files.bucket import BucketPath, Location, is_present, local_folder, make_folder
from atoll.common.files.json_files import decode_json
from atoll.common.files.store_errors import naming
from atoll.common.limits import COUNT_MAX
from atoll.common.version import __version__
from atoll.errors import DamagedError, RunError
from atoll.storage.directory.run_directory import CHECKPOINTS_FOLDER, check_version
from atoll.storage.directory.terms import newest_term
from atoll.storage.migrations.old_data import NEW_KINDS
from atoll.storage.migrations.upgrade import Upgrade, is_old_line
from atoll.storage.tape.records import OLDEST_SCHEMA, TAPE_SCHEMA, HeadLine, Record, RunState, TapeFile
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.storage.tape.segments import Segments
from atoll.storage.tape.states import MemberState

LINE_ERRORS = (msgspec.DecodeError, RecursionError, UnicodeDecodeError)
LINE_BYTES_MAX = 64 * 1024 * 1024
FILE_BYTES_MAX = 8 * 1024 * 1024
"""Size after which a new file begins. Files stay small, because a takeover reads the newest file several times."""
FILE_NAME = re.compile(r"\d{10}-\d{4}\.jsonl")
LENGTH_FILE = "tape-length.json"
"""The file in checkpoints/ by which checkpoints/tape_length.py notices a tape that has lost its end."""
STILL_GROWING = -1
"""Placeholder for the size of the newest tape file, which is read to its end."""
KINDS: dict[str, type] = {kind.__name__.lower(): kind for kind in get_args(Record)}

_encoder = msgspec.json.Encoder()
_decoders: dict[str, msgspec.json.Decoder[Any]] = {name: msgspec.json.Decoder(kind) for name, kind in KINDS.items()}


class _LinePrefix(msgspec.Struct):
    """The fields that every line has."""

    i: int
    kind: str


class _Schema(msgspec.Struct):
    """The fields of a file's first line that keep their meaning in every version."""

    schema: int | str = "unknown"
    version: str = ""


_prefix_decoder = msgspec.json.Decoder(_LinePrefix)
_LINE_PREFIX = re.compile(rb'\{"i":(\d{1,18}),"kind":"([a-z0-9]+)",')
"""The start of a line as `encode_line` writes it. Matching it avoids parsing the line twice."""


class TapeEntry(NamedTuple):
    """One line. `record` is None if this version does not support the kind."""

    i: int
    kind: str
    record: Record | None
    stop_bytes: int
    """Offset of the next line in the file."""

    @property
    def next_i(self) -> int:
        """The number of the next line. A head shares its number with the next line."""
        return self.i if isinstance(self.record, HeadLine) else self.i + 1


def encode_line(i: int, record: Record) -> bytes:
    """Return a record as a line, including its newline."""
    try:
        body = _encoder.encode(record)
    except UnicodeEncodeError:  # a string holds a file name that is not UTF-8
        body = _encoder.encode(printable(msgspec.to_builtins(record)))
    kind = type(record).__name__.lower().encode()
    prefix = b'{"i":%d,"kind":"%s",' % (i, kind)
    return prefix + body.removeprefix(b"{") + b"\n"


def printable(value: Any) -> Any:
    """Recursively escape characters that UTF-8 cannot encode, as in `\\udcff`. File names may hold any bytes."""
    if isinstance(value, dict):
        return {name: printable(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [printable(item) for item in value]
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    return value


def decode_line(line: bytes, upgrade: Upgrade | None = None) -> tuple[int, str, Record | None]:
    """Return (i, kind, record), without a record for an unknown kind. Raises LINE_ERRORS if it is damaged."""
    match = _LINE_PREFIX.match(line)
    if match is not None:
        i = int(match[1])
        kind = match[2].decode()
    else:
        prefix = _prefix_decoder.decode(line)
        i = prefix.i
        kind = prefix.kind
    if upgrade is not None and is_old_line(kind, line):
        converted = upgrade.line(kind, line)
        if converted is None:
            return i, kind, None
        line = converted
        kind = NEW_KINDS.get(kind, kind)
    decoder = _decoders.get(kind)
    if decoder is None:
        _prefix_decoder.decode(line)  # This only checks that the line is valid JSON.
        return i, kind, None
    return i, kind, decoder.decode(line)


# ------------------------------------------------------------------------------------------------ reading


def tape_file(term: int, part: int) -> str:
    """Return the name of a tape file; names sort in tape order."""
    return f"{term:010d}-{part:04d}.jsonl"


def tape_files(folder: Location, lost: list[str] | None = None) -> list[TapeFile]:
    """Return the tape's files in order, or none before it begins. The size of the last is STILL_GROWING.

    Raises DamagedError if the newest file is damaged. If `lost` is given, the error text is added there instead, and
    the previous file ends the tape.
    """
    newest = _newest_head(folder, lost)
    if newest is None:
        return []
    name, head = newest
    return [*head.earlier, TapeFile(name, STILL_GROWING)]


def check_schema(folder: Location) -> None:
    """Raise RunError if a version of Atoll that this one cannot follow has written the tape. Damage is ignored."""
    _newest_head(folder, lost=[])


def _newest_head(folder: Location, lost: list[str] | None) -> tuple[str, HeadLine] | None:
    """Return the name and head of the newest file whose head is complete. See `tape_files` for `lost`."""
    for name in sorted(_list_file_names(folder), reverse=True):
        with naming(folder / name), (folder / name).open("rb") as file:
            line = file.readline(LINE_BYTES_MAX)
        if not line.endswith(b"\n"):
            continue  # the file's writer died while creating it
        try:
            written = decode_json(line, _Schema)
            is_known = written.schema in range(OLDEST_SCHEMA, TAPE_SCHEMA + 1)
            record = decode_line(line, Upgrade(folder.parent))[2] if is_known else None
        except LINE_ERRORS as error:
            damage = f"{folder / name} is damaged at byte 0 ({error})"
            if lost is None:
                raise DamagedError(damage) from error
            lost.append(damage)
            continue
        if not isinstance(record, HeadLine):
            check_version(folder.parent)  # Its error names the way to the model of a run that is too old.
            writer = f"version {written.version:.40}, which" if written.version else "the version that"
            raise RunError(
                f"{folder / name} has schema {written.schema}, but Atoll {__version__} reads {OLDEST_SCHEMA} to "
                f"{TAPE_SCHEMA}; install {writer} wrote it"
            )
        return name, record
    return None


def _list_file_names(folder: Location) -> list[str]:
    try:
        return [path.name for path in folder.iterdir() if FILE_NAME.fullmatch(path.name)]
    except FileNotFoundError:
        return []


class TapePosition(NamedTuple):
    """The next line to read."""

    file_index: int
    line: int


class TapeReader:
    """Reads a tape incrementally, across its files.

    Args:
        folder: The tape's folder.
        first: Index of the file to begin with. -1 is the newest, whose head has the run's state.
        skip: Number of the first line to yield.
    """

    def __init__(self, folder: Location, *, first: int = 0, skip: int = 0) -> None:
        self._first = first
        self._skip = skip
        self._folder = folder
        self._files: list[TapeFile] = []
        self._name = ""
        """Name of the file that is being read. The empty name sorts before all files."""
        self._offset_bytes = 0
        self._expected_i: int | None = 0 if first == 0 else None
        """Number of the next line; None until the first line is read, if reading begins in a later file."""

    @property
    def is_at_newest(self) -> bool:
        """Whether the reader has reached the newest file."""
        return not self._files or self._name == self._files[-1].name

    @property
    def next_file_index(self) -> int:
        """Index of the file that follows the current file."""
        return len([file for file in self._files if file.name <= self._name])

    @property
    def position(self) -> TapePosition:
        if self._expected_i is None or not self._name:
            return TapePosition(self._first, self._skip)
        return TapePosition(self.next_file_index - 1, max(self._expected_i, self._skip))

    def entries(self, stop: int | None = None) -> Iterator[TapeEntry]:
        """Yield the lines since the last call, from the files below index `stop`. Raises DamagedError or OSError."""
        self._refresh_files()
        for file in self._files[:stop]:
            if file.name < self._name:
                continue
            if file.name > self._name:
                self._name = file.name
                self._offset_bytes = 0
            yield from self._read(file)

    def _refresh_files(self) -> None:
        """Reload the list of files if a new file has appeared. Before the first line, also choose the starting file."""
        newest_name = max(_list_file_names(self._folder), default=None)
        if self._files and self._files[-1].name == newest_name:
            return
        files = tape_files(self._folder)
        if self._expected_i is None and files:
            self._name = files[self._first].name
        self._files = files

    def _read(self, file: TapeFile) -> Iterator[TapeEntry]:
        """Yield the new lines of one file, and check that their numbers have no gaps."""
        path = self._folder / file.name
        for entry in read_lines(path, self._offset_bytes, file.size_bytes):
            self._offset_bytes = entry.stop_bytes
            # Line numbers may go back at a new term, if the previous syncer wrote lines that it never stored.
            is_new_term = isinstance(entry.record, HeadLine) and file.name.endswith("-0000.jsonl")
            if self._expected_i is None or (is_new_term and entry.i < self._expected_i):
                self._expected_i = entry.i
            if entry.i < self._expected_i:
                continue  # This line was repeated after a failed sync.
            if entry.i > self._expected_i:
                gap = f"{path} jumps from line {self._expected_i - 1} to {entry.i} before byte {entry.stop_bytes}"
                raise DamagedError(f"{gap}: lines are missing")
            self._expected_i = entry.next_i
            if entry.i >= self._skip:
                yield entry


def read_lines(path: Location, start_bytes: int = 0, size_bytes: int = STILL_GROWING) -> Iterator[TapeEntry]:
    """Yield the complete lines of one file, from the offset `start_bytes` up to `size_bytes` or its end."""
    offset = start_bytes
    upgrade = Upgrade(path.parent.parent)
    with naming(path), path.open("rb") as file:
        file.seek(start_bytes)
        while size_bytes == STILL_GROWING or offset < size_bytes:
            line = file.readline(LINE_BYTES_MAX)
            if not line.endswith(b"\n"):
                return
            try:
                i, kind, record = decode_line(line, upgrade)
            except LINE_ERRORS as error:
                is_last_line = not file.read(1)
                if is_last_line:  # A crash has torn it, so it was never committed.
                    return
                raise DamagedError(f"{path} is damaged at byte {offset} ({error})") from error
            offset += len(line)
            yield TapeEntry(i, kind, record, offset)


def read_tape(folder: Location) -> Iterator[TapeEntry]:
    """Yield all complete lines, including heads."""
    return TapeReader(folder).entries()


def read_tape_skipping_damage(
    folder: Location, warn: Callable[[str], None], first: int = 0, stop: int | None = None
) -> Iterator[TapeEntry]:
    """Yield all complete lines of a run in progress, from the file at index `first` to below `stop`.

    If an older file is damaged, `warn` is called and the rest of that file is skipped. The run can still continue,
    because the newest file's head repeats the run's state.

    Raises RunError if the newest file is damaged.
    """
    reader = TapeReader(folder, first=first)
    try:
        yield from reader.entries(stop)
    except RunError as error:
        if reader.is_at_newest:
            raise
        warn(f"{error.damage}; the run continues, but its figures lack the rest of that file")
        yield from read_tape_skipping_damage(folder, warn, reader.next_file_index, stop)


def newest_file(folder: Location) -> Location | None:
    """Return the file that is being written, or None without one."""
    name = max(_list_file_names(folder), default=None)
    return None if name is None else folder / name


def lock_of(folder: Location) -> Path | None:
    """Return the file that the newest syncer has locked, if this machine can see it."""
    newest = newest_file(folder)
    if newest is None:
        return None
    local_file = local_folder(newest)
    return local_file if is_present(local_file) else None


def _last_activity_s(folder: Location) -> float:
    """Return the Unix time of the newest line or heartbeat. Without a tape, the run's creation counts as a line."""
    run = folder.parent
    last_written = newest_file(folder)
    term = newest_term(run)
    if last_written is None:
        last_written = run if isinstance(run, Path) else run / "run.toml"  # A prefix in a bucket has no time.
    written_s = last_written.stat().st_mtime
    if term is None:
        return written_s
    _, heartbeat_s = term
    return max(written_s, heartbeat_s)


def is_written(folder: Location) -> bool:
    """Return whether a running syncer has this tape open or is about to. True if that cannot be determined."""
    lock = lock_of(folder)
    if lock is not None and is_locked(lock):
        return True
    # Check for recent writes too, because a network file system may hide the locks of other machines.
    is_recent = time.time() - _last_activity_s(folder) < QUIET_S
    return is_recent and not is_closed(folder)


def is_closed(folder: Location) -> bool:
    """Return whether the run was paused or has ended in good order, and has not continued since."""
    newest = newest_term(folder.parent)
    if newest is None:
        return False
    term, _ = newest
    return term.released


def outage_ns(folder: Location, state: RunState, *, paused: bool) -> int:
    """Return for how long a run has had no syncer. A pause in which nobody trained counts as 0."""
    newest = newest_file(folder)
    has_training_learners = any(
        session.state in (MemberState.READY, MemberState.EXCLUDED) for session in state.sessions
    )
    if newest is None or (paused and not has_training_learners):
        return 0
    last_line_ns = int(newest.stat().st_mtime * 1e9)
    return max(0, time.time_ns() - last_line_ns)


# ------------------------------------------------------------------------------------------------ writing


class Past(NamedTuple):
    """A summary of an existing tape, with all that a syncer needs to continue it."""

    snapshot: RunSnapshot
    files: tuple[TapeFile, ...] = ()
    """Tape files with their valid sizes."""
    lines: int = 0
    last_ns: int = 0
    """Time of the last line."""
    damage: str | None = None
    """Reason why later lines cannot be read; None if the tape is intact."""


def load_past(folder: Location, steps_max: int = COUNT_MAX, *, until_damage: bool = False) -> Past:
    """Read a tape from its newest head on.

    Args:
        folder: The tape's folder.
        steps_max: Contributions with more steps stay out of the norm history.
        until_damage: If the tape is damaged, return the state before the damage instead of raising RunError.
    """
    snapshot = RunSnapshot(steps_max)
    lost: list[str] = []
    files = tape_files(folder, lost if until_damage else None)
    if not files:
        return Past(snapshot)
    *earlier, newest = files
    lines = 0
    last_ns = 0
    valid_bytes = 0
    try:
        for entry in read_lines(folder / newest.name):
            valid_bytes = entry.stop_bytes
            lines = entry.next_i
            if entry.record is not None:
                snapshot.feed(entry.record)
                last_ns = max(last_ns, entry.record.now_ns)
    except RunError as error:
        if not until_damage:
            raise
        lost.append(error.damage)
    valid_files = (*earlier, TapeFile(newest.name, valid_bytes))
    return Past(snapshot, valid_files, lines, last_ns, damage="; ".join(lost) if lost else None)


class Tape:
    """Writes the tape for one term. Only one process may write; `flush` and `append` may run in different threads.

    `append` writes a line to the current file, and keeps it in memory until `flush` has synced it. For a bucket, the
    file on this machine is only a lock and a buffer, and `flush` uploads its new bytes as a segment.

    Args:
        folder: The tape's folder.
        term: The writer's term.
        holder: The writer's random name.
        past: The tape to continue, if the run exists already.
        fence: Raises FencedError if another syncer has taken over the run.
        file_bytes_max: The size after which a new file begins.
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
        if past is None:
            past = Past(RunSnapshot())
        self._folder = folder
        self._term = term
        self._holder = holder
        self._fence = fence
        self._segments: Segments | None = None
        self._file_bytes_max = file_bytes_max
        make_folder(local_folder(folder))
        sync_directory(folder.parent)
        if _list_file_names(folder) and not past.files:
            raise RunError(f"{folder} holds the tape of a run that has begun; choose another directory")
        self._lock = threading.Lock()
        """Guards the current file and its lines. It is never held during a sync, so `append` does not wait for one."""
        self._flush_lock = threading.Lock()
        self._fd = -1
        self._written_bytes = 0
        self._flushed_bytes = 0
        self._part = -1
        """Number of the current file within this term."""
        self._last_tried_part = -1
        self._needs_new_file = False
        """Whether a sync of the current file has failed. A second sync may falsely succeed, so none is tried."""
        self._next_i = past.lines
        self._last_ns = past.last_ns
        """Time of the run's last line."""
        self._earlier = list(past.files)
        self._snapshot = past.snapshot
        """State up to the last synced line."""
        self._unsynced: list[tuple[bytes, Record]] = []
        """Lines that are written but not yet synced, as (encoded line, record)."""
        self._recorded_checkpoints = past.snapshot.committed.checkpoints
        self._begin_file()

    @property
    def lines(self) -> int:
        """Number of lines written so far, without heads."""
        return self._next_i

    @property
    def stored(self) -> RunSnapshot:
        """The state up to the last stored line. `flush` changes it."""
        return self._snapshot

    def _begin_file(self) -> None:
        """Continue in a new, synced file that repeats all unsynced lines. Raises OSError."""
        # A reader may have seen a file whose creation failed, so its name is not reused.
        self._last_tried_part += 1
        part = self._last_tried_part
        name = tape_file(self._term, part)
        if not FILE_NAME.fullmatch(name):  # No reader would find the file.
            raise RunError(f"this syncer has used up its file names in {self._folder}; start it again")
        with self._lock:
            repeated_count = len(self._unsynced)
            first_i = self._next_i - repeated_count
        earlier = list(self._earlier)
        if self._fd >= 0:
            earlier.append(TapeFile(tape_file(self._term, self._part), self._flushed_bytes))
        data = encode_line(first_i, self._head(earlier))
        data += b"".join(line for line, _ in self._unsynced[:repeated_count])

        # The store may stall here, so the lock is not held, and `append` goes on writing to the old file.
        path = self._folder / name
        fd = _create_file(path, data) if isinstance(path, Path) else self._create_in_bucket(path, data)

        with self._lock:
            if self._fd >= 0:
                os.close(self._fd)
            self._fd = fd
            self._part = part
            self._earlier = earlier
            self._needs_new_file = True  # This stays set if the write below fails.
            self._written_bytes = len(data)
            self._flushed_bytes = len(data)
            self._mark_synced(repeated_count)
            appended_meanwhile = b"".join(line for line, _ in self._unsynced)
            write_all(fd, appended_meanwhile)
            self._written_bytes += len(appended_meanwhile)
            self._needs_new_file = False

    def _head(self, earlier: list[TapeFile]) -> HeadLine:
        return HeadLine(
            schema=TAPE_SCHEMA,
            now_ns=self._last_ns,
            term=self._term,
            holder=self._holder,
            earlier=tuple(earlier),
            committed=self._snapshot.committed.fragments(),
            standing=self._snapshot.run_state(),
            checkpoints=self._snapshot.committed.checkpoints,
            version=__version__,
        )

    def _create_in_bucket(self, path: BucketPath, data: bytes) -> int:
        """Upload the start of a new file, replace the local buffer, and return the buffer's descriptor."""
        # Stop using the old file now. Even a failed upload may create the new file, and readers would then ignore
        # further lines in the old file.
        self._needs_new_file = True
        segments = Segments(path)
        segments.write(0, data)
        self._segments = segments
        for old_buffer in local_folder(path.parent).glob("*.jsonl"):
            old_buffer.unlink(missing_ok=True)
        return _create_file(local_folder(path), data)

    def _mark_synced(self, count: int) -> None:
        """Move the oldest unsynced lines into the snapshot."""
        for _, record in self._unsynced[:count]:
            self._snapshot.feed(record)
        del self._unsynced[:count]

    def append(self, record: Record, *, sync: bool = False) -> None:
        """Write a line, and with `sync` wait until it is on disk. On OSError (disk full) nothing of it remains."""
        with self._lock:
            line = encode_line(self._next_i, record)
            os.lseek(self._fd, self._written_bytes, os.SEEK_SET)
            before = os.fstat(self._fd)
            try:
                write_all(self._fd, line)
            except OSError:
                os.ftruncate(self._fd, self._written_bytes)
                # Restore the modification time, because readers take it for the time of the newest line.
                os.utime(self._fd, ns=(before.st_atime_ns, before.st_mtime_ns))
                raise
            self._next_i += 1
            self._last_ns = max(self._last_ns, record.now_ns)
            self._written_bytes += len(line)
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
        if self._snapshot.committed.checkpoints != self._recorded_checkpoints:
            self._record_length()

    def _record_length(self) -> None:
        with self._lock:
            length = TapeFile(tape_file(self._term, self._part), self._flushed_bytes)
        self._recorded_checkpoints = self._snapshot.committed.checkpoints
        with contextlib.suppress(OSError):  # The lines are committed, and an older length stays true.
            write_atomic(self._folder.parent / CHECKPOINTS_FOLDER / LENGTH_FILE, msgspec.json.encode(length))

    def _store(self) -> None:
        """Sync the lines written so far. Begin a new file if that fails, or if the current one has grown large."""
        with self._flush_lock:
            with self._lock:
                stop_bytes = self._written_bytes
                line_count = len(self._unsynced)
            if line_count == 0:
                return
            if not self._try_sync(stop_bytes):
                self._begin_file()
                return
            with self._lock:
                self._flushed_bytes = stop_bytes
                self._mark_synced(line_count)
            if stop_bytes > self._file_bytes_max:
                with contextlib.suppress(OSError):  # Without disk space, the current file stays in use.
                    self._begin_file()

    def _try_sync(self, stop_bytes: int) -> bool:
        """Sync the current file up to this offset; return False if a new file is needed. Raises OSError."""
        if self._needs_new_file:
            return False
        if self._segments is not None:
            new_bytes = os.pread(self._fd, stop_bytes - self._flushed_bytes, self._flushed_bytes)
            self._segments.write(self._flushed_bytes, new_bytes)
            return True
        try:
            os.fdatasync(self._fd)
        except OSError:
            self._needs_new_file = True
            return False
        return True

    def close(self) -> None:
        """Store the last lines and close. Does nothing when closed."""
        if self._fd >= 0:
            try:
                self._store()
                if self._segments is not None:
                    self._segments.close()
                if self._snapshot.committed.checkpoints:
                    self._record_length()
            finally:
                os.close(self._fd)
                self._fd = -1


def _create_file(path: Path, data: bytes) -> int:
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
