"""The output of `atoll run` and `atoll syncer` during a run: a live view, plain lines or JSON."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import msgspec

from atoll.common.files.bucket import Location
from atoll.common.options import advanced, option
from atoll.common.stdio import warn
from atoll.monitor.display.console_lines import ConsoleLines
from atoll.monitor.view.replay import Replay
from atoll.monitor.view.run_view import RunView
from atoll.storage.directory.run_directory import read_settings
from atoll.storage.tape.files import printable
from atoll.storage.tape.records import NoticeLine, Record


@dataclass(frozen=True, kw_only=True)
class OutputOptions:
    """Output options of commands that show a run. The default in a terminal is a live view."""

    plain: bool = advanced("Print lines instead of a live view.", False)
    quiet: bool = option("Print only warnings and the final summary.", False)
    json: bool = advanced("Print one JSON object per round of slots, and a summary at the end.", False)


class Console:
    """Prints plain lines. With `quiet`, it prints only warnings, and the lines that users need."""

    def __init__(self, *, quiet: bool = False) -> None:
        self._lines = ConsoleLines()
        self._quiet = quiet

    @property
    def view(self) -> RunView:
        return self._lines.view

    @property
    def replay(self) -> Replay:
        """Feeds the view. Give it the lines that must not be printed."""
        return self._lines.replay

    def displaying(self) -> AbstractContextManager[Any]:
        """Return a context manager for the duration of the run."""
        return nullcontext()

    def show(self, text: str) -> None:
        """Print a line; with `quiet` it goes to stderr."""
        if self._quiet:
            warn(text)
        else:
            print(text, flush=True)

    def announce(self, text: str) -> None:
        """Print a line that users need even with `quiet`."""
        print(text, flush=True)

    def warn(self, text: str) -> None:
        """Print a warning."""
        warn(text)

    def record(self, record: Record) -> None:
        """Process one tape line."""
        lines = self._lines.feed(record)
        if isinstance(record, NoticeLine):
            for line in lines:
                warn(line)
        elif not self._quiet:
            for line in lines:
                print(line, flush=True)

    def show_end(self, lines: Sequence[str], summary: dict[str, Any] | None) -> None:
        """Print the end of the run."""
        print("\n".join(lines), flush=True)


class JsonConsole(Console):
    """Prints one JSON object per round of slots, and the summary as the last line."""

    def __init__(self) -> None:
        super().__init__(quiet=True)
        self._printed_slots = 0

    def announce(self, text: str) -> None:
        """Print to stderr, since stdout is reserved for JSON."""
        warn(text)

    def record(self, record: Record) -> None:
        from atoll.monitor.analysis.status import status

        super().record(record)
        if self.view.is_partial:
            return
        settled_slots = self.view.participation.settled_slots
        if self.view.fragments and settled_slots >= self._printed_slots + self.view.fragments:
            self._printed_slots = settled_slots
            self._print({"kind": "status", **asdict(status(self.view))})

    def show_end(self, lines: Sequence[str], summary: dict[str, Any] | None) -> None:
        if summary is None:
            self.show("\n".join(lines))
        else:
            self._print({"kind": "summary", **summary})

    def _print(self, fields: dict[str, Any]) -> None:
        print(msgspec.json.encode(printable(fields)).decode(), flush=True)


class LiveConsole(Console):
    """Shows a live view with events printed above it."""

    def __init__(self) -> None:
        from atoll.monitor.display.live_view import LiveView

        super().__init__()
        self._live = LiveView()
        self._lines = self._live.lines

    def displaying(self) -> AbstractContextManager[Any]:
        return self._live

    def show(self, text: str) -> None:
        self._live.show(text)

    announce = show

    def warn(self, text: str) -> None:
        self._live.show(f"atoll: {text}")

    def record(self, record: Record) -> None:
        self._live.feed(record)


def console_for(options: OutputOptions) -> Console:
    """Return the console for these options."""
    if options.json:
        return JsonConsole()
    if options.plain or options.quiet or not sys.stdout.isatty():
        return Console(quiet=options.quiet)
    return LiveConsole()


def replay_tape(run_dir: Location, console: Console, init: Path | None) -> int:
    """Load a resumed run's tape into the console's view, and return its number of lines. Warn if `init` is unused.

    It never waits for a long tape. The view is then partial at first.
    """
    read_settings(run_dir)  # This raises an error unless it is a run of this version.
    lines = console.replay.start(run_dir)
    if init is not None and console.view.has_model:
        warn(f"the run continues with its own model; --init {init} is only for its start")
    return lines
