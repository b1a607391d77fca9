"""Runs one random plan per seed, and shrinks and saves those that fail."""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from atoll.common.units import count
from tests.simulation.coverage import gaps, report
from tests.simulation.plan import Plan
from tests.simulation.random_plans import draw
from tests.simulation.search import Outcome, outcome, outcome_of
from tests.simulation.shrink import shrink

EXIT_STATUS = {"ok": 0, "crash": 1, "liveness": 5, "safety": 4}
"""By kind of outcome, from best to worst. The worst outcome of a search decides."""
EXIT_GAPS = 6
EXIT_INTERRUPTED = 130
FAILURES_DIR = Path("sim-failures")
KEPT_MAX = 5
"""Failures of a search that are printed in full, saved and shrunk."""
SHRINK_BUDGET_S = 60.0
PROGRESS_S = 10.0
TABLE_SEEDS_MIN = 20
"""A shorter search prints no coverage, except with --gate."""
GAPS_SHOWN = 10


@dataclass(slots=True)
class Tally:
    """Outcomes of a search so far."""

    done: int = 0
    slots: int = 0
    kinds: Counter[str] = field(default_factory=Counter)
    coverage: Counter[tuple[str, str]] = field(default_factory=Counter)
    kept: dict[str, Outcome] = field(default_factory=dict)
    """The first failure of each sort."""

    def add(self, outcome: Outcome) -> bool:
        """Count an outcome. Return True if it is a failure that was added to `kept`."""
        self.done += 1
        self.slots += outcome.slots
        self.kinds[outcome.kind] += 1
        self.coverage.update(outcome.coverage)
        if outcome.kind == "ok" or outcome.sort in self.kept or len(self.kept) >= KEPT_MAX:
            return False
        self.kept[outcome.sort] = outcome
        return True

    @property
    def failed(self) -> int:
        return self.done - self.kinds["ok"]

    @property
    def code(self) -> int:
        """Exit status of the worst outcome."""
        return next((status for kind, status in reversed(EXIT_STATUS.items()) if self.kinds[kind]), 0)

    def verdict(self) -> str:
        kinds = ", ".join(f"{number} {kind}" for kind, number in sorted(self.kinds.items()) if kind != "ok")
        return f"{self.failed} failed ({kinds})" if self.failed else "clean"


def fuzz(options: argparse.Namespace) -> int:
    """Search, shrink the failures, and return the exit status. The last lines of the output replay the failures."""
    tally = Tally()
    began_s = time.monotonic()
    try:
        _search(options, tally)
        if not options.no_shrink:
            for failure in tally.kept.values():
                _shrink(failure)
        status = tally.code or (EXIT_GAPS if options.gate and gaps(tally.coverage, tally.done) else 0)
    except KeyboardInterrupt:
        status = EXIT_INTERRUPTED
    _print_summary(tally, (time.monotonic() - began_s) / 60, gate=options.gate)
    for path in map(_file_of, tally.kept.values()):
        print(f"python -m tests.simulation replay {path} --trace {path.with_suffix('.tape.jsonl')}")
    return status


# ---------------------------------------------------------------- the search


def _search(options: argparse.Namespace, tally: Tally) -> None:
    """Run seeds until all are done or the time is over. Saves each failure at once, in case the search is killed."""
    began_s = printed_s = time.monotonic()
    with _outcomes(range(options.seed, options.seed + options.seeds), options.jobs) as outcomes:
        for found in outcomes:
            now_s = time.monotonic()
            if found is not None:
                _record(found, tally)
            if now_s >= printed_s + PROGRESS_S:
                printed_s = now_s
                print(f"{tally.done} of {options.seeds} seeds, {tally.verdict()}", flush=True)
            if now_s >= began_s + 60 * options.minutes:
                return


def _record(found: Outcome, tally: Tally) -> None:
    if tally.add(found):
        print(f"seed {found.seed}: {found.kind}: {found.text}", flush=True)
        draw(found.seed).save(_file_of(found))
    elif found.kind != "ok":
        print(f"seed {found.seed}: {found.kind} again: {found.said}", flush=True)


@contextmanager
def _outcomes(seeds: range, jobs: int) -> Iterator[Iterator[Outcome | None]]:
    """Yield an iterator of outcomes. While no seed ends, it gives None every second, so that time limits apply."""
    if jobs == 1:
        yield map(outcome, seeds)
        return
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(min(jobs, len(seeds)), mp_context=context, initializer=_as_worker)
    try:
        yield _from_pool(pool, iter(seeds), 4 * jobs)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        for child in multiprocessing.active_children():
            child.terminate()


def _from_pool(pool: ProcessPoolExecutor, seeds: Iterator[int], ahead: int) -> Iterator[Outcome | None]:
    """Keep at most `ahead` seeds submitted. Raises BrokenProcessPool if a worker dies."""
    running = {pool.submit(outcome, seed) for seed in islice(seeds, ahead)}
    while running:
        done, running = wait(running, timeout=1.0, return_when=FIRST_COMPLETED)
        running |= {pool.submit(outcome, seed) for seed in islice(seeds, len(done))}
        yield from (future.result() for future in done) if done else [None]


def _as_worker() -> None:
    """Leave Ctrl-C to the parent, and exit with the parent even if it is killed."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    parent = multiprocessing.parent_process()
    assert parent is not None

    def watch() -> None:
        parent.join()
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()


# ---------------------------------------------------------------- failures


def _file_of(failure: Outcome) -> Path:
    return FAILURES_DIR / f"{failure.kind}-{failure.seed}.json"


def _shrink(failure: Outcome) -> None:
    drawn = draw(failure.seed)
    small = shrink(drawn, failure.sort, outcome=outcome_of, budget_s=SHRINK_BUDGET_S)
    small.save(_file_of(failure))
    print(f"seed {failure.seed} shrunk: {_size(drawn)} -> {_size(small)}", flush=True)


def _size(plan: Plan) -> str:
    faults = count(len(plan.faults), "fault")
    learners = count(len(plan.learners), "learner")
    return f"{faults}, {learners}, {count(plan.settings['steps'], 'step')}"


# ---------------------------------------------------------------- the end


def _print_summary(tally: Tally, minutes: float, *, gate: bool) -> None:
    if tally.done >= (1 if gate else TABLE_SEEDS_MIN):
        _print_coverage(tally, gate=gate)
    slots = tally.slots / max(tally.done, 1)
    print(f"{count(tally.done, 'seed')} in {minutes:.1f} min, {slots:.1f} slots per seed, {tally.verdict()}")


def _print_coverage(tally: Tally, *, gate: bool) -> None:
    print("\n".join(report(tally.coverage, tally.done)))
    missing = gaps(tally.coverage, tally.done)
    shown = missing if gate else missing[:GAPS_SHOWN]
    for gap in shown:
        print(f"met too seldom: {gap}")
    if len(missing) > len(shown):
        print(f"met too seldom: {len(missing) - len(shown)} more; --gate lists them all")
