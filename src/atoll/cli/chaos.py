"""`atoll chaos`."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from atoll.cli.arguments import command
from atoll.common.bucket import Location, local_folder
from atoll.common.options import argument, option
from atoll.common.units import count as counted
from atoll.common.units import interval_s
from atoll.errors import ConfigError, RunError
from atoll.launcher.faults import Faults
from atoll.launcher.process_registry import LAUNCHER, registered
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.view.reader import TapeFollower, fold_run
from atoll.monitor.view.run_view import RunView
from atoll.storage.directory.operator_requests import ask_to_note

RATE = re.compile(r"([0-9]{1,4}(?:\.[0-9]{1,3})?)/(h|min)")
PER_HOUR = {"h": 1, "min": 60}
CALM_S = 20.0
"""Time without faults at the end, so that the last one can be judged too."""


@dataclass(frozen=True, kw_only=True)
class Chaos:
    """Kill, stop and disconnect learners, agents and the syncer of your own run, and show what that costs.

    Use it to test a run that `atoll run` has started on this machine. Each fault appears on the dashboard. Ctrl-C ends
    the faults, not the run. Exit status 1 means that training or merging stopped for too long.
    """

    run: Location = argument("Directory or bucket of the run.")
    rate: str = option("Faults per hour (120/h) or per minute (2/min).", "120/h")
    last: str = option("Duration, such as 30m.", "10m")


@command(Chaos)
def main(options: Chaos) -> int:
    """Inject faults until the time is over, then print the results."""
    per_hour = rate_of(options.rate)
    last_s = interval_s("last", options.last)
    launcher = registered(options.run).get(LAUNCHER)
    follower = TapeFollower(options.run, view := RunView(live=True))
    if launcher is None or not launcher.alive:
        raise RunError(f"run {options.run} has no `atoll run` on this machine that would restart what fails; start it")
    faults = Faults(local_folder(options.run))
    begun_s = time.monotonic()
    count = 0
    print(f"{per_hour:g} faults an hour for {options.last}; Ctrl-C ends them, and the run goes on", flush=True)
    try:
        while time.monotonic() < begun_s + last_s and view.phase != "over" and launcher.alive:
            faults.wait(3600 / per_hour)
            follower.follow_into(view.feed, view)
            if done := faults.strike(view.ready_names()):
                count += 1
                print(f"{time.strftime('%H:%M:%S')}  {done}", flush=True)
                ask_to_note(options.run, f"chaos: {done}")
        faults.wait(CALM_S)
    except KeyboardInterrupt:
        print(flush=True)
    finally:
        faults.mend()
    return report(summarise(fold_run(options.run)), count)


def rate_of(text: str) -> float:
    """Return the number of faults per hour."""
    found = RATE.fullmatch(text)
    if found is None or not float(found[1]):
        raise ConfigError(f"rate={text!r} must be a number per hour or minute, such as 120/h or 2/min")
    return float(found[1]) * PER_HOUR[found[2]]


def report(summary: Mapping[str, Any], count: int) -> int:
    """Print the run's statistics. Return 1 if training or merging stopped for too long."""
    tokens = summary["tokens"]
    decided = tokens["computed"] - tokens["pending"]
    rows = (
        ("time in which learners trained", summary["training_uptime"], 0.999),
        ("time in which merging went on", summary["merge_uptime"], 0.97),
        ("work that was merged, of all decided", tokens["merged"] / decided if decided else None, None),
        ("share of ready learners in a merge", summary["participation"]["mean"], None),
    )
    print(f"\n{counted(count, 'fault')}; figures of the whole run:")
    missed = 0
    for text, value, goal in rows:
        shown = "-" if value is None else f"{value:.1%}"
        stopped = goal is not None and (value is None or value < goal)
        missed += stopped
        print(f"  {text:<38}{shown:>7}{f'   below {goal:.1%}' if stopped else ''}")
    print("the run stopped for too long; `atoll dashboard` shows when and why" if missed else "the run never stopped")
    return min(missed, 1)
