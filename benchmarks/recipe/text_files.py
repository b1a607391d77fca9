"""Finds and reads the text files of `--data`."""

from __future__ import annotations

import os
import sysconfig
from pathlib import Path

from atoll.errors import DataError

STDLIB = "stdlib"
LISTED_MAX = 3
"""Number of names that are listed for each reason for leaving out files."""
BOM = b"\xef\xbb\xbf"
EXCLUDED_FOLDERS = frozenset({"site-packages", "dist-packages", "__pycache__"})
"""Folders of the standard library that do not contain its own sources."""


class Texts:
    """Collects the text files of all sources, each once, and records what was left out.

    Only UTF-8 is accepted, without its byte order mark. Files in other encodings would teach the model byte sequences
    that no other text has.
    """

    def __init__(self) -> None:
        self.files: list[tuple[str, bytes]] = []
        """Files as (path relative to the source, content)."""
        self._seen: set[str] = set()
        self._left_out: dict[str, list[str]] = {}

    def add(self, source: str | os.PathLike[str]) -> None:
        """Add a text file, a folder (recursive), or Python's standard library. Raises DataError for an invalid file."""
        path = Path(source)
        if source == STDLIB:
            self._add_stdlib()
        elif path.is_dir():
            for found in self._walk(path):
                self._add_from_folder(path, found)
        else:
            self._add_file(path)

    @property
    def left_out(self) -> str:
        """List what was left out, by reason with counts and names; empty if nothing was."""
        return "; ".join(f"{len(names)} {why} ({_join_names(names)})" for why, names in self._left_out.items())

    @property
    def notice(self) -> str:
        """Describe what was read and left out; empty if nothing was left out."""
        if not self._left_out:
            return ""
        count = len(self.files)
        size = sum(len(content) for _, content in self.files)
        read = f"{count:,} text{'' if count == 1 else 's'}, {size:,} bytes in total"
        return f"read: {read}; left out: {self.left_out}"

    # ------------------------------------------------------------ one source

    def _add_stdlib(self) -> None:
        """Add the library unchecked, sorted by relative path. Its tests of other encodings are included."""
        root = Path(sysconfig.get_path("stdlib"))
        found: list[Path] = []
        for folder, folders, names in os.walk(root):
            folders[:] = [name for name in folders if name not in EXCLUDED_FOLDERS and not name.startswith(".")]
            found += [Path(folder, name) for name in names if name.endswith(".py") and not name.startswith(".")]
        for path in sorted(found, key=lambda path: path.relative_to(root).as_posix()):
            name = path.relative_to(root).as_posix()
            content = self._read(path, name)
            if content and str(path) not in self._seen:
                self._seen.add(str(path))
                self.files.append((name, content))

    def _walk(self, root: Path) -> list[Path]:
        """Return the files below root, sorted by relative path, except hidden ones and folders behind links."""
        found: list[Path] = []

        def unreadable(error: OSError) -> None:
            self._leave_out("unreadable", os.path.relpath(error.filename, root))

        for folder, folders, names in os.walk(root, onerror=unreadable):
            for name in [*folders, *names]:
                if name.startswith("."):
                    self._leave_out("with a hidden name", os.path.relpath(Path(folder, name), root))
            for name in folders:
                if not name.startswith(".") and Path(folder, name).is_symlink():
                    self._leave_out("behind a link to a folder", os.path.relpath(Path(folder, name), root))
            folders[:] = [name for name in folders if not name.startswith(".")]
            found += [Path(folder, name) for name in names if not name.startswith(".")]
        return sorted(found, key=lambda path: path.relative_to(root).as_posix())

    def _add_from_folder(self, root: Path, path: Path) -> None:
        """Add one file of a folder, or leave it out."""
        name = path.relative_to(root).as_posix()
        content = self._read(path, name)
        if content is None:
            return
        why = why_no_text(content)
        if why:
            self._leave_out(why, name)
        else:
            self._add_content(name, path, content)

    def _add_file(self, path: Path) -> None:
        """Add a file that was given explicitly. Raises DataError if it is invalid."""
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            raise DataError(f"data {str(path)!r} does not exist; give a file, a folder or {STDLIB!r}") from None
        except OSError as error:
            raise DataError(f"data {str(path)!r} is unreadable ({error.strerror}); check its permissions") from None
        why = why_no_text(content)
        if why and content.removeprefix(BOM):
            raise DataError(
                f"data {str(path)!r} is {why}; give UTF-8 text (iconv converts other encodings), or a folder"
            )
        if why:
            self._leave_out(why, path.name)
        else:
            self._add_content(path.name, path, content)

    # ------------------------------------------------------------ one file

    def _add_content(self, name: str, path: Path, content: bytes) -> None:
        """Add a file once, whatever its name, since a duplicate could be both trained on and held out."""
        real = os.path.realpath(path)
        if real in self._seen:
            self._leave_out("named twice", name)
            return
        self._seen.add(real)
        self.files.append((name, content.removeprefix(BOM)))

    def _read(self, path: Path, name: str) -> bytes | None:
        try:
            if path.is_file():
                return path.read_bytes()
            why = "behind a broken link" if path.is_symlink() else "not a regular file"
        except OSError:
            why = "unreadable"
        self._leave_out(why, name)
        return None

    def _leave_out(self, why: str, name: str) -> None:
        self._left_out.setdefault(why, []).append(name)


def why_no_text(content: bytes) -> str:
    """Explain why these bytes are not UTF-8 text; empty if they are."""
    if not content.removeprefix(BOM):
        return "empty"
    if content.startswith((b"\xff\xfe", b"\xfe\xff")):
        return "in UTF-16 or UTF-32, not UTF-8"
    if b"\0" in content:
        return "binary, not UTF-8 text"
    try:
        content.decode()
    except UnicodeDecodeError:
        return "not UTF-8 text"
    return ""


def _join_names(names: list[str]) -> str:
    """List the first names."""
    more = len(names) - LISTED_MAX
    return ", ".join(map(_escape_name, names[:LISTED_MAX])) + (f" and {more:,} more" if more > 0 else "")


def _escape_name(name: str) -> str:
    """Escape names that are not UTF-8 or contain line breaks."""
    return name if name.isprintable() else ascii(name)[1:-1]
