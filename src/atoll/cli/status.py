"""`atoll status`."""

from __future__ import annotations

import time
from dataclasses import dataclass

import msgspec

from atoll.cli.arguments import command
from atoll.cli.run_source import run_source
from atoll.common.bucket import Location, poll_s
from atoll.common.options import argument, option

POLL_S = 0.5


@dataclass(frozen=True, kw_only=True)
class Status:
    """Show whether a run is healthy, with its progress, its learners and any warnings."""

    run: str = argument("Directory or bucket of the run. Default: the ticket in ATOLL_JOIN.", "")
    follow: bool = option("Keep updating until the run is over. Ctrl-C ends the display, not the run.", False)
    json: bool = option("Print all figures as one JSON object.", False)


@command(Status)
def main(options: Status) -> int:
    from rich.console import Console

    from atoll.monitor.analysis.status import status
    from atoll.monitor.display.live_view import draw
    from atoll.monitor.view.reader import fold_run

    source = run_source(options.run)
    if options.follow and not options.json:
        return follow_syncer(source) if isinstance(source, str) else follow_store(source)
    if isinstance(source, str):
        from atoll.monitor.remote.remote_status import RemoteStatus

        now = RemoteStatus(source).read()
    else:
        now = status(fold_run(source))
    if options.json:
        print(msgspec.json.encode(now).decode())
    else:
        console = Console()
        console.print(draw(now, console.width))
    return 0


def follow_store(run: Location) -> int:
    """Show the live view until the run is over or has no syncer."""
    from atoll.monitor.display.live_view import LiveView
    from atoll.monitor.view.reader import TapeFollower

    follower = TapeFollower(run, (live := LiveView()).view)
    with live:
        while live.view.phase.has_syncer:
            time.sleep(poll_s(run, POLL_S))
            follower.follow_into(live.feed, live.view)
    return 0


def follow_syncer(source: str) -> int:
    """Show the status until the run is over."""
    from rich.live import Live

    from atoll.monitor.display.live_view import draw
    from atoll.monitor.remote.remote_status import RemoteStatus

    with Live(auto_refresh=False) as live:
        for now in RemoteStatus(source).follow():
            live.update(draw(now, live.console.width), refresh=True)
    return 0
