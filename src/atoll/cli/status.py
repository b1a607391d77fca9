"""`atoll status`."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass

import msgspec

from atoll.cli.arguments import command
from atoll.common.bucket import Location, poll_s
from atoll.common.options import argument, option

POLL_S = 0.5


@dataclass(frozen=True, kw_only=True)
class Status:
    """Show the learners of a run, what it is waiting for, and warnings."""

    run: Location = argument("Directory or bucket of the run.")
    follow: bool = option("Keep updating until the run is over. Ctrl-C ends the display, not the run.", False)
    json: bool = option("Print all figures as one JSON object.", False)


@command(Status)
def main(options: Status) -> int:
    from rich.console import Console

    from atoll.monitor.live_view import LiveView, draw
    from atoll.monitor.reader import Follower, fold_run
    from atoll.monitor.run_view import ENDED
    from atoll.monitor.status import recent_waits, status

    if options.follow and not options.json:
        follower = Follower(options.run, (live := LiveView()).view)
        with live:
            while live.view.phase not in ENDED:
                time.sleep(poll_s(options.run, POLL_S))
                follower.follow_into(live.feed, live.view)
        return 0
    view = fold_run(options.run)
    if options.json:
        print(msgspec.json.encode(asdict(status(view))).decode())
    else:
        console = Console()
        console.print(draw(status(view), recent_waits(view), console.width))
    return 0
