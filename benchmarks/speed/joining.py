"""Another machine joins with a pasted ticket, and its plug is pulled: what the README promises, timed.

    python -m benchmarks.speed.joining

The other machine is a network namespace. `join_s` is the time from pasting the line to the first merge that contains
its work, with the start of Python and torch, which `start_s` shows. `back_s` is the time from putting the plug
back in to the next merge of its work. Needs root.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from benchmarks.common import circumstances, write
from tests.launcher.looking import SCRIPT, merges
from tests.wan.links import HUB, LINKS, Machine, network

PORT = 7711
PATIENCE_S = 120.0
PLUG_OUT_S = 8.0
"""Longer than the liveness timeout, so that the syncer counts the learner as away."""


def seconds_until(condition: Callable[[], object], what: str) -> float:
    """Wait for a condition. Returns the time that it took."""
    began_s = time.monotonic()
    while not condition():
        if time.monotonic() > began_s + PATIENCE_S:
            raise SystemExit(f"waited {PATIENCE_S:.0f} s for {what}")
        time.sleep(0.05)
    return time.monotonic() - began_s


def merges_of(run: Path, name: str) -> int:
    """Return how many merges contain work of this learner."""
    return sum(any(each.id.session.name == name for each in line.merged) for line in merges(run))


def measure(run: Path, hub: Machine, site: Machine) -> dict[str, float]:
    """Return the figures of one run."""
    script = (str(SCRIPT), "--step-s", "0.05")
    options = ("--run", str(run), "--address", f"{HUB}:{PORT}", "--listen", f"0.0.0.0:{PORT}", "--steps", "1000000")
    local = subprocess.Popen(
        [*hub.prefix, sys.executable, "-m", "atoll", "run", *options, *script], stdout=subprocess.DEVNULL
    )
    other = None
    try:
        seconds_until(lambda: len(merges(run)) > 3, "the first merges")
        began_s = time.monotonic()
        subprocess.run([*site.prefix, sys.executable, "-c", "import torch, atoll"], check=True)
        start_s = time.monotonic() - began_s
        ticket = (run / "ticket").read_text().strip()
        other = subprocess.Popen(
            [*site.prefix, sys.executable, *script], env=os.environ | {"ATOLL_JOIN": ticket, "ATOLL_NAME": "other"}
        )
        join_s = seconds_until(lambda: merges_of(run, "other"), "a merge with the other machine's work")
        site.unplug()
        time.sleep(PLUG_OUT_S)
        before, alone = len(merges(run)), merges_of(run, "other")
        seconds_until(lambda: len(merges(run)) > before + 3, "merges without the other machine")
        site.plug_in(site.address)
        back_s = seconds_until(lambda: merges_of(run, "other") > alone, "its work after its return")
        return {"start_s": start_s, "join_s": join_s, "back_s": back_s}
    finally:
        for process in filter(None, (other, local)):
            process.terminate()
            process.wait()


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    with tempfile.TemporaryDirectory() as folder, network([LINKS["lan"]]) as (hub, [site]):
        figures = measure(Path(folder) / "run", hub, site)
    write("joining", {**{name: round(value, 1) for name, value in figures.items()}, "circumstances": circumstances()})


if __name__ == "__main__":
    main()
