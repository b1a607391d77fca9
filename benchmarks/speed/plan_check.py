"""Are the predictions of `atoll plan` right? Six real runs on shaped links beside what was said before.

    python -m benchmarks.speed.plan_check predict     # writes plan_check.json; commit it
    python -m benchmarks.speed.plan_check run         # needs root: a network namespace and a token bucket per learner
    python -m benchmarks.speed.plan_check table       # what was predicted, and what came of it

What a planner is told of a machine is its speed. So predictions are kept per token of a bare loop, and `run` measures
that loop just before and after each case, with as many of them side by side. Where a case has a `share`, the links of
all its learners carry that share of what an even flow of all work would need. Both sides are kept in plan_check.json.
Let nothing else run on the machine meanwhile.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing as mp
import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch

from atoll.learner.pytorch.names import specs_of
from atoll.plan import link_effects
from atoll.plan.link_effects import Exchange, Learner, simulate
from atoll.storage.records import ClosedLine, OutcomeLine, ReportLine, SlotLine
from atoll.storage.tape import read_tape
from atoll.tensors.layout import make_layout
from benchmarks.common import ROOT, circumstances
from benchmarks.recipe.model import build_model
from benchmarks.speed.overhead import FRAGMENTS, INTERVAL, Loop
from tests.wan.links import HUB, LINKS, limited_to, network

FILE = Path(__file__).with_name("plan_check.json")
CASES: dict[str, dict[str, Any]] = {
    "tiny-2": {"model": "tiny", "learners": 2, "share": None},
    "tiny-2-thin": {"model": "tiny", "learners": 2, "share": 0.8},
    "tiny-3": {"model": "tiny", "learners": 3, "share": None},
    "small-2": {"model": "small", "learners": 2, "share": None},
    "small-2-thin": {"model": "small", "learners": 2, "share": 0.5},
    "small-3": {"model": "small", "learners": 3, "share": None},
}
TOLERANCE = {"participation": ("points", 0.05), "yield": ("points", 0.03), "up_bytes_per_s": ("share", 0.10),
             "tokens_per_s": ("share", 0.10)}  # fmt: skip
NAMES = {"participation": "work on time", "yield": "merged in the end", "up_bytes_per_s": "sent, bytes/s",
         "tokens_per_s": "tokens/s"}  # fmt: skip
BARE_S = 15.0
STEP_S = 0.15
"""Of the virtual run. Nothing in it depends on that: links are given as shares."""
ROUNDS = 16
"""Length of a run, in rounds of P slots; the first two and the last are not measured."""
HEADERS = 0.95
"""What TCP, gRPC and acknowledgements leave of a link for payload."""
SYNCER_SPEED = 250e6
PORT = 7700


# ---------------------------------------------------------------- before


def cores_of(index: int, learners: int) -> set[int]:
    """Where a loop or a learner runs: on a core of its own while there are enough; else they share all."""
    cores = os.cpu_count() or 1
    return {index} if learners <= cores else set(range(cores))


def _bare(model: str, index: int, learners: int, start: Any, found: Any) -> None:
    os.sched_setaffinity(0, cores_of(index, learners))
    torch.set_num_threads(1)
    loop = Loop(model, index, None)
    loop.window(1.0)
    start.wait()
    found.put(loop.window(BARE_S)["tokens_per_s"])


def bare_tokens_per_s(model: str, learners: int) -> float:
    """Of one loop while so many run side by side on this machine."""
    context = mp.get_context("spawn")
    start, found = context.Barrier(learners), context.Queue()
    processes = [context.Process(target=_bare, args=(model, i, learners, start, found)) for i in range(learners)]
    for process in processes:
        process.start()
    rates = [found.get() for _ in processes]
    for process in processes:
        process.join()
    return float(sum(rates)) / learners


def fragment_bytes(model: str) -> float:
    """Mean size of a fragment on the wire."""
    layout = make_layout(specs_of(build_model(model, 0)), FRAGMENTS)
    return sum(layout.payload_sizes("bf16")) / FRAGMENTS


def predict(name: str) -> dict[str, float]:
    """What the planner's virtual run says of a case."""
    case, link_effects.ROUNDS = CASES[name], ROUNDS
    size, tokens = fragment_bytes(case["model"]), Loop(case["model"], 0, None).tokens
    link = even_bytes_per_s(size, STEP_S) * case["share"] if case["share"] else 0.0
    learner = Learner(site="here", step_s=STEP_S, tokens=tokens, rate=link, delay_s=0.0005)
    exchange = Exchange(
        interval=INTERVAL, fragments=FRAGMENTS, overlap=2, quorum=0, bits=0, fragment_bytes=size,
        merge_s=size / SYNCER_SPEED, syncer_rate=0.0,
    )  # fmt: skip
    found = simulate([learner] * case["learners"], exchange)
    computed = case["learners"] * tokens / STEP_S
    return {
        "participation": found.participation["here"],
        "yield": 1.0,
        "up_bytes_per_bare_token": found.up_bytes_per_s["here"] / computed,
        "tokens_per_bare_token": 1.0,
    }


def even_bytes_per_s(size: float, step_s: float) -> float:
    """What one learner sends if all its work arrives: a fragment for each slot."""
    return size / (INTERVAL / FRAGMENTS * step_s)


# ---------------------------------------------------------------- after


def train(model: str, index: int, address: str) -> None:
    """Train the loop of `bare_tokens_per_s` as a learner, until the run is over."""
    torch.set_num_threads(1)
    loop = Loop(model, index, address)
    while loop.step():
        pass


def measure(name: str, said: dict[str, float]) -> tuple[dict[str, float], dict[str, float]]:
    """(predicted, measured) of one real run."""
    case = CASES[name]
    speed = bare_tokens_per_s(case["model"], case["learners"])
    size, step_s = fragment_bytes(case["model"]), Loop(case["model"], 0, None).tokens / speed
    link_bytes_per_s = even_bytes_per_s(size, step_s) * (case["share"] or 0.0) / HEADERS
    # Several threads per learner would wait for one another.
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    python = (sys.executable, "-m", "atoll")

    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        run = Path(directory) / "run"
        Path(directory, "token").write_text(secrets.token_hex(16))
        environment["ATOLL_CREDENTIALS"] = directory
        link = limited_to(link_bytes_per_s) if link_bytes_per_s else LINKS["lan"]
        hub, sites = stack.enter_context(network([link] * case["learners"]))
        syncer = subprocess.Popen(
            [*hub.prefix, *python, "syncer", "--run", str(run), "--listen", f"0.0.0.0:{PORT}",
             "--steps", str(ROUNDS * INTERVAL), "--min-ready", str(case["learners"]), "--quiet",
             "--fragments", str(FRAGMENTS), "--interval", str(INTERVAL), "--merge", "average"],
            env=environment, cwd=ROOT,
        )  # fmt: skip
        learners = [
            subprocess.Popen(
                [*site.prefix, "taskset", "-c",
                 ",".join(map(str, cores_of(i, case["learners"]))), sys.executable, "-c",
                 f"from benchmarks.speed.plan_check import train; train({case['model']!r}, {i}, '{HUB}:{PORT}')"],
                env=environment, cwd=ROOT, stdout=subprocess.DEVNULL,
            )
            for i, site in enumerate(sites)
        ]  # fmt: skip
        codes = [process.wait() for process in (*learners, syncer)]
        if any(codes):
            raise SystemExit(f"{name}: exit statuses {codes}")
        found = figures(run, size, case["learners"])
    # The speed of a shared machine varies over time.
    bare = (speed + bare_tokens_per_s(case["model"], case["learners"])) / 2 * case["learners"]
    predicted = {
        "participation": said["participation"],
        "yield": said["yield"],
        "up_bytes_per_s": said["up_bytes_per_bare_token"] * bare,
        "tokens_per_s": said["tokens_per_bare_token"] * bare,
    }
    return predicted, found


def figures(run: Path, size: float, learners: int) -> dict[str, float]:
    """From the tape, as `atoll.plan.link_effects` counts them in its virtual run."""
    records = [entry.record for entry in read_tape(run / "tape")]
    first, last = 2 * FRAGMENTS, (ROUNDS - 1) * FRAGMENTS
    closed = {r.slot: r.now_ns for r in records if isinstance(r, ClosedLine) and first < r.slot <= last}
    begin_ns, end_ns = min(closed.values()), max(closed.values())
    merged = {r.slot: len(r.merged) for r in records if isinstance(r, SlotLine)}
    sent = sum(merged.get(slot, 0) for slot in closed)
    sent += sum(isinstance(r, OutcomeLine) and r.slot in closed for r in records)
    took_s = (end_ns - begin_ns) / 1e9
    tokens: dict[Any, list[int]] = {}
    for record in records:
        if isinstance(record, ReportLine) and begin_ns <= record.now_ns <= end_ns:
            tokens.setdefault(record.session, []).append(record.tokens)
    summary = json.loads((run / "summary.json").read_text())
    return {
        "participation": sum(merged.get(slot, 0) for slot in closed) / len(closed) / learners,
        "yield": summary["yield"],
        "up_bytes_per_s": sent * size / took_s,
        "tokens_per_s": sum(received[-1] - received[0] for received in tokens.values()) / took_s,
    }


def table(cases: dict[str, Any]) -> Iterator[str]:
    """Markdown: predicted / measured, in bold where that misses the tolerance."""
    yield f"| | {' | '.join(cases)} |"
    yield "|---" * (len(cases) + 1) + "|"
    for figure, (kind, most) in TOLERANCE.items():
        cells = []
        for case in cases.values():
            said, was = case["expected"][figure], case["measured"][figure]
            off = abs(said - was) / (was if kind == "share" else 1)
            cell = f"{said:.0%} / {was:.0%}" if kind == "points" else f"{said:,.0f} / {was:,.0f}"
            cells.append(cell if off <= most else f"**{cell}**")
        yield f"| {NAMES[figure]} | {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("predict", "run", "table"))
    parser.add_argument("--only", choices=CASES, nargs="+", default=list(CASES))
    args = parser.parse_args()
    found = json.loads(FILE.read_text()) if FILE.is_file() else {"cases": {}}
    for name in args.only if args.part != "table" else ():
        if args.part == "predict":
            found["cases"][name] = {"predicted": predict(name)}
        else:
            case = found["cases"][name]
            case["expected"], case["measured"] = measure(name, case["predicted"])
        print(name, json.dumps(found["cases"][name]), flush=True)
        FILE.write_text(json.dumps({**found, args.part: circumstances()}, indent=1) + "\n")
    if args.part != "predict":
        print("\n".join(table({name: found["cases"][name] for name in args.only})))


if __name__ == "__main__":
    main()
