"""`atoll dashboard`."""

import signal
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from atoll.cli.arguments import command
from atoll.common.files.bucket import Location
from atoll.common.options import argument, option
from atoll.errors import ConfigError, RunError

LISTEN = "127.0.0.1:7780"


@dataclass(frozen=True, kw_only=True)
class DashboardCommand:
    """Show runs in a browser, live or afterwards: whether every learner takes part, the loss, and what to change."""

    runs: tuple[Location, ...] = argument("Directories or buckets of runs. Their losses are drawn in one chart.", ())
    listen: str = option(
        "HOST:PORT of the page. Anyone who can reach it can read the figures, but not change anything.", LISTEN
    )
    save: Path | None = option("Save the page as a file that works offline, and serve nothing.")


@command(DashboardCommand)
def main(options: DashboardCommand) -> int:
    """Serve the page until Ctrl-C, or save it to a file."""
    if not options.runs:
        raise ConfigError("the run is missing; give its directory, such as runs/first")
    from atoll.monitor.display.dashboard import Dashboard

    dashboard = Dashboard(names_of(options.runs))
    if options.save is not None:
        save_page(options.save, dashboard.saved())
        print(options.save)
        return 0
    from atoll.monitor.display.web import WebServer
    from atoll.protocol.channel import format_address

    server = WebServer(options.listen, dashboard.routes)
    print(f"http://{format_address(server.host, server.port)}  (Ctrl-C ends the page, not the run)", flush=True)
    signal.sigwait({signal.SIGINT, signal.SIGTERM})
    return 0


def names_of(runs: Sequence[Location]) -> dict[str, Location]:
    """Return a name for each directory: its last part, or the whole path if two are alike."""
    paths = [run.resolve() for run in runs]
    duplicates = [str(run) for run, path in zip(runs, paths, strict=True) if paths.count(path) > 1]
    if duplicates:
        raise ConfigError(f"run {duplicates[-1]!r} is given twice; give each run once")
    names = [path.name for path in paths]
    if len(set(names)) < len(names):
        names = [str(run) for run in runs]
    return dict(zip(names, runs, strict=True))


def save_page(path: Path, page: bytes) -> None:
    """Write the page atomically."""
    from atoll.common.files.atomic_files import write_atomic

    try:
        write_atomic(path, page)
    except (OSError, ValueError) as error:  # an empty name, or a NUL in it, raises ValueError
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise RunError(f"{str(path)!r} cannot be written: {reason}; give another file with --save") from error
