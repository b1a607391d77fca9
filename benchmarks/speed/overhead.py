"""Measures how much Atoll slows down two learners on two cores, by alternating joined and bare loops.

    python -m benchmarks.speed.overhead
    python -m benchmarks.speed.overhead --model small --pairs 12 --window-s 20 --steps 48
    python -m benchmarks.speed.overhead --model jax

Both loops are the same training step on the same kind of data in the same two processes; the joined one calls
learner.step. Only one kind runs at a time. A pair's ratio is the machine's joined tokens per second divided by its bare
ones. Afterward, one uninterrupted joined run measures yield, participation and blocked time.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing as mp
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import torch

import atoll
from benchmarks.common import ROOT, circumstances, median_interval, write
from benchmarks.recipe.data import batches, load_corpus
from benchmarks.recipe.model import build_model
from benchmarks.recipe.training import PRESETS, make_optimizer, train_step

LEARNERS = 2
GOALS = {"tiny": 0.97, "small": 0.98, "jax": 0.97}
"""Target for the joined loop's tokens per second, divided by those of the bare loop."""
FRAGMENTS = 8
INTERVAL = 24
EXAMPLE = ROOT / "examples" / "language_model" / "train.py"


class Loop:
    """One training loop. Without a `learner_address`, it is bare: it runs without Atoll."""

    def __init__(self, model: str, index: int, learner_address: str | None) -> None:
        preset = PRESETS[model]
        self.tokens = preset.batch * preset.length
        self.model = build_model(model, 0)
        self.optimizer = make_optimizer(self.model, lr=preset.lr, weight_decay=0.1)
        self.data: Iterator[Any] = batches(
            load_corpus("stdlib"),
            learner_index=index,
            learners=LEARNERS,
            seed=0,
            name=f"l{index}",
            generation=1,
            batch=preset.batch,
            length=preset.length,
        )
        self.learner: Any = None
        if learner_address is not None:
            self.learner = atoll.join(
                self.model, self.optimizer, address=learner_address, name=f"l{index}", timeout_s=600.0
            )

    def step(self) -> bool:
        """Train one step. Return False once the run is over."""
        inputs, targets = next(self.data)
        loss = train_step(self.model, self.optimizer, inputs, targets, clip=1.0, who="benchmark")
        return self.learner is None or self.learner.step(tokens=self.tokens, loss=loss)

    def synchronize(self) -> None:
        """Wait for the steps that are still running."""

    def window(self, seconds: float) -> dict[str, float]:
        """Train for `seconds`, and return the throughput and the time spent in `step` and in the agent."""
        before = self.costs()
        steps = 0
        started = time.perf_counter()
        while time.perf_counter() - started < seconds:
            if not self.step():
                raise SystemExit("the run ended before the benchmark did")
            steps += 1
        self.synchronize()
        elapsed = time.perf_counter() - started
        after = self.costs()
        spent = {name: after[name] - before[name] for name in after}
        return {"tokens_per_s": steps * self.tokens / elapsed, "steps": steps, "elapsed_s": elapsed, **spent}

    def costs(self) -> dict[str, float]:
        """Return the seconds spent in `learner.step` so far, and the agent's CPU seconds."""
        if self.learner is None:
            return {}
        agent = next(p for p in psutil.Process().children() if "atoll.agent.main" in " ".join(p.cmdline()))
        times = agent.cpu_times()
        return {"step_s": self.learner.timings["step"] / 1e9, "agent_s": times.user + times.system}


class JaxLoop(Loop):
    """A training loop in JAX, on the batches of the tiny model."""

    def __init__(self, model: str, index: int, learner_address: str | None) -> None:
        from benchmarks.speed import jax_loop

        super().__init__("tiny", index, None)
        self._train_step = jax_loop.train_step
        self._params, self._state = jax_loop.initial_state(next(self.data)[0].numpy())
        if learner_address is not None:
            self.learner, self._params = atoll.jax.join(self._params, learner_address, name=f"l{index}", timeout_s=600)

    def step(self) -> bool:
        inputs, targets = (tensor.numpy() for tensor in next(self.data))
        self._params, self._state, self._loss = self._train_step(self._params, self._state, inputs, targets)
        if self.learner is not None:
            self._params = self.learner.step(self._params, tokens=self.tokens, loss=self._loss)
        return self.learner is None or bool(self.learner.running)

    def synchronize(self) -> None:
        self._loss.block_until_ready()


def worker(model: str, index: int, address: str, pipe: Any) -> None:
    """Build both loops, and run the windows that the parent process requests."""
    os.sched_setaffinity(0, {index % (os.cpu_count() or 1)})
    torch.set_num_threads(1)
    loop_type = JaxLoop if model == "jax" else Loop
    joined = loop_type(model, index, address)
    bare = loop_type(model, index, None)
    assert joined.learner is not None
    for loop in (joined, bare):
        loop.window(1.0)
    pipe.send("ready")
    while (request := pipe.recv()) is not None:
        kind, seconds = request
        loop = joined if kind == "joined" else bare
        pipe.send(loop.window(seconds))
    timings = joined.learner.timings
    joined.learner.close()
    pipe.send(timings)


def start_syncer(
    run: Path, steps: int, learners: int = LEARNERS, fragments: int = FRAGMENTS
) -> tuple[subprocess.Popen[bytes], str]:
    """Start a syncer. Return its process, and the directory through which learners join it."""
    command = [sys.executable, "-m", "atoll", "syncer", "--run", str(run), "--listen", "127.0.0.1:0"]
    command += ["--steps", str(steps), "--expected-learners", str(learners), "--set", f"fragments={fragments}"]
    command += ["--set", f"interval={INTERVAL}"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd=ROOT)
    assert process.stdout is not None
    for line in process.stdout:
        words = line.decode().split()
        if "listens" in words:
            return process, str(run)
    raise SystemExit("the syncer did not start")


def start_workers(model: str, address: str) -> tuple[list[Any], list[Any]]:
    """Start one worker per learner. Return their pipes and processes once all are ready."""
    context = mp.get_context("spawn")
    pipes = []
    workers = []
    for index in range(LEARNERS):
        ours, theirs = context.Pipe()
        process = context.Process(target=worker, args=(model, index, address, theirs))
        process.start()
        pipes.append(ours)
        workers.append(process)
    for pipe in pipes:
        assert pipe.recv() == "ready"
    return pipes, workers


def measure_pairs(pipes: list[Any], syncer_pid: int, pairs: int, window_s: float) -> tuple[list[dict[str, Any]], float]:
    """Return each pair of windows, and the syncer's CPU seconds during the joined ones."""
    syncer_cpu = 0.0
    rows = []
    for pair in range(pairs):
        row: dict[str, Any] = {}
        for kind in ("bare", "joined") if pair % 2 else ("joined", "bare"):
            before = sum(psutil.Process(syncer_pid).cpu_times()[:2])
            for pipe in pipes:
                pipe.send((kind, window_s))
            row[kind] = [pipe.recv() for pipe in pipes]
            if kind == "joined":
                syncer_cpu += sum(psutil.Process(syncer_pid).cpu_times()[:2]) - before
        joined = rate(row["joined"])
        bare = rate(row["bare"])
        row["ratio"] = joined / bare
        rows.append(row)
        speeds = f"joined {joined:.0f} bare {bare:.0f} tokens/s"
        print(f"pair {pair + 1}/{pairs}: {speeds}, ratio {row['ratio']:.4f}", flush=True)
    return rows, syncer_cpu


def alternate(model: str, pairs: int, window_s: float) -> dict[str, Any]:
    """Alternate joined and bare windows, and return their speed ratio and Atoll's costs."""
    with tempfile.TemporaryDirectory() as directory:
        run = Path(directory) / "run"
        syncer, address = start_syncer(run, steps=10**7)
        pipes, workers = start_workers(model, address)
        rows, syncer_cpu = measure_pairs(pipes, syncer.pid, pairs, window_s)
        for pipe in pipes:
            pipe.send(None)
        timings = [pipe.recv() for pipe in pipes]
        for process in workers:
            process.join()
        syncer.terminate()
        syncer.wait()
        slots = sum(path.read_text().count('"kind":"closedline"') for path in (run / "tape").iterdir())
    return figures(rows, timings, syncer_cpu, slots)


def rate(windows: list[dict[str, float]]) -> float:
    """Return the tokens per second of the whole machine."""
    return sum(window["tokens_per_s"] for window in windows)


def figures(rows: list[dict[str, Any]], timings: list[dict[str, int]], syncer_cpu: float, slots: int) -> dict[str, Any]:
    joined = [window for row in rows for window in row["joined"]]
    elapsed = sum(window["elapsed_s"] for window in joined)
    steps = sum(window["steps"] for window in joined)
    median, low, high = median_interval([row["ratio"] for row in rows])
    waits = {cause: sum(timing.get(cause, 0) for timing in timings) / 1e9 for cause in ("lock", "finish")}
    return {
        "pairs": len(rows),
        "joined_over_bare": {"median": median, "low95": low, "high95": high},
        "client_share": (sum(window["step_s"] for window in joined) + sum(window["agent_s"] for window in joined))
        / elapsed,
        "inside_step_share": sum(window["step_s"] for window in joined) / elapsed,
        "agent_cpu_share": sum(window["agent_s"] for window in joined) / elapsed,
        "inside_step_ms": sum(window["step_s"] for window in joined) / steps * 1e3,
        "agent_cpu_ms_per_step": sum(window["agent_s"] for window in joined) / steps * 1e3,
        "train_step_ms": elapsed / steps * 1e3,
        "step_max_ms": max(timing["step_max"] for timing in timings) / 1e6,
        "blocked_s": waits,
        "syncer_cpu_ms_per_slot": syncer_cpu / max(slots, 1) * 1e3,
    }


def undisturbed(model: str, steps: int) -> dict[str, Any]:
    """Run the example from start to finish with this model, and return figures from its summary."""
    with tempfile.TemporaryDirectory() as directory:
        run = Path(directory) / "run"
        command = [sys.executable, "-m", "atoll", "run", "--learners", str(LEARNERS), "--quiet", "--run", str(run)]
        command += ["--steps", str(steps), "--set", f"fragments={FRAGMENTS}", "--set", "merge=average"]
        command += [str(EXAMPLE), "--model", model]
        subprocess.run(command, check=True, cwd=ROOT)
        summary = json.loads((run / "summary.json").read_text())
    names = ("yield", "participation", "blocked_s", "step_max_s", "tokens_per_s", "train_loss", "steps")
    return {name: summary[name] for name in names}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", choices=GOALS, default="tiny")
    parser.add_argument("--pairs", type=int, default=20)
    parser.add_argument("--window-s", type=float, default=12.0)
    parser.add_argument("--steps", type=int, default=600, help="of the undisturbed PyTorch run; 0 skips it")
    args = parser.parse_args()
    result = alternate(args.model, args.pairs, args.window_s)
    goals = {
        f"joined_over_bare >= {GOALS[args.model]}": result["joined_over_bare"]["median"] >= GOALS[args.model],
        "client_share <= 0.02": result["client_share"] <= 0.02,
    }
    if args.model != "jax" and args.steps:
        run = undisturbed(args.model, args.steps)
        result["undisturbed"] = run
        goals |= {"yield >= 0.97": run["yield"] >= 0.97, "participation >= 0.95": run["participation"]["mean"] >= 0.95}
    write(f"overhead-{args.model}", {**circumstances(), "model": args.model, **result, "goals": goals})


if __name__ == "__main__":
    main()
