"""Compare Decoupled DiLoCo with data-parallel training at equal tokens, on one GPU.

    python -m benchmarks.speedup.gpu --minutes 10 --state runs/gpu   # repeat until nothing is left
    python -m benchmarks.speedup.gpu --state runs/gpu --draw         # only draw the charts again

Each model is trained by 4, 2 and 1 decoupled learners and by data-parallel training, with three batch sizes. All of
these 12 *arms* see the same number of tokens. Arms with the same batch size also take the same number of steps: M
learners share the batch, so the only difference is how often they synchronize. 4 learners have 1, 4 and 16 times the
recipe's batch each.

An arm either finishes within a call or starts again in the next one, because a checkpoint of several learners with 100M
parameters is too large to carry between machines. The state directory holds a few small files: `budget.json` with the
tokens and step times of each model, `results.jsonl` with one line per finished arm, and a chart per model. The token
budget is set before the first arm of a model, so that all arms of that model fit into one call. 4 learners and
data-parallel come first.
"""

from __future__ import annotations

import gc
import json
import math
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from atoll.cli.tables import table
from atoll.errors import ConfigError
from atoll.protocol.config import choice
from benchmarks import charts
from benchmarks.cli import run_module
from benchmarks.recipe.model import ByteModel, ModelConfig

if TYPE_CHECKING:
    import torch

    from benchmarks.recipe.data import Corpus

DATA_PARALLEL = "data-parallel"
MEASURED_STEPS = 10
USED_SHARE = 0.75
"""Share of a call that training steps may fill."""
OVERHEAD = 1.15
"""Duration of an arm over that of its steps; the rest is for evaluation, merges and building models."""
LATE_SHARE = 0.5
"""Share of a call that must remain for a new model to start."""


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """Train 1, 2 and 4 decoupled learners and data-parallel at equal tokens, in one process on one GPU.

    Continues where the last call with the same state stopped.
    """

    minutes: float = 10
    """Length of this call. The first call for a model also sets its token budget by this."""
    state: Path = Path("runs/gpu")
    """Directory for results and charts, all small files."""
    draw: bool = False
    """Only draw the charts from the results."""
    device: str = "cuda"
    """cuda, or cpu to try the script with a tiny model."""


@dataclass(frozen=True, kw_only=True)
class Arm:
    """One training run of the comparison."""

    model: str
    method: str
    learners: int
    step_tokens: int
    """Tokens per step of all learners together."""

    @property
    def decoupled(self) -> bool:
        """False for data-parallel training."""
        return self.method != DATA_PARALLEL


@dataclass(frozen=True, kw_only=True)
class Study:
    """Models and batch sizes to compare."""

    models: dict[str, ModelConfig]
    length: int
    """Bytes per window."""
    step_tokens: tuple[int, ...]
    """Batch sizes, the most interesting one first."""
    points: int
    """Evaluations per arm."""
    learners: tuple[int, ...] = (4, 2, 1)
    """The first one is also the number of shards for data-parallel training."""

    def arms(self) -> Iterator[Arm]:
        """All arms, the most valuable comparisons first."""
        most, *fewer = self.learners
        for model in self.models:
            for step_tokens in self.step_tokens:
                for method in (learners_name(most), DATA_PARALLEL):
                    yield Arm(model=model, method=method, learners=most, step_tokens=step_tokens)
            for learners in fewer:
                for step_tokens in self.step_tokens:
                    yield Arm(model=model, method=learners_name(learners), learners=learners, step_tokens=step_tokens)

    def windows(self, arm: Arm) -> int:
        """Windows per learner and step."""
        return arm.step_tokens // (self.length * arm.learners)

    def pass_windows(self, arm: Arm) -> int:
        """Windows in one forward pass."""
        return self.windows(arm) * (1 if arm.decoupled else arm.learners)


def learners_name(count: int) -> str:
    """`1 learner`, `2 learners`."""
    return f"{count} learner{'s' if count > 1 else ''}"


GPU_STUDY = Study(
    models={
        "14M": ModelConfig(layers=8, width=384, heads=6, hidden=1024, context=512),
        "100M": ModelConfig(layers=14, width=768, heads=12, hidden=2048, context=512),
    },
    length=256,
    step_tokens=(16_384, 65_536, 4_096),
    points=12,
)
CPU_STUDY = Study(
    models={"tiny": ModelConfig(layers=1, width=16, heads=1, hidden=32, context=32)},
    length=32,
    step_tokens=(512, 2_048, 128),
    points=2,
)

# ---------------------------------------------------------------- what one call leaves to the next


@dataclass(frozen=True, kw_only=True)
class Budget:
    """Tokens and step times of one model."""

    tokens: int
    """Tokens that each arm sees."""
    step_s: dict[str, float]
    """Seconds per step and learner, by windows in a forward pass."""

    def seconds(self, study: Study, arm: Arm) -> float:
        """Estimated duration of an arm."""
        return OVERHEAD * self.tokens * seconds_per_token(study, arm, self.step_s)


def seconds_per_token(study: Study, arm: Arm, step_s: dict[str, float]) -> float:
    """Duration of an arm's steps per token of all learners."""
    passes = arm.learners if arm.decoupled else 1
    return passes * step_s[str(study.pass_windows(arm))] / arm.step_tokens


@dataclass(kw_only=True)
class State:
    """The files in the state directory."""

    folder: Path
    budgets: dict[str, Budget] = field(default_factory=dict)
    results: list[dict[str, Any]] = field(default_factory=list)

    @classmethod
    def read(cls, folder: Path) -> State:
        """ConfigError if a file is damaged."""
        state = cls(folder=folder)
        try:
            if (folder / "budget.json").exists():
                budgets = json.loads((folder / "budget.json").read_text())
                state.budgets = {model: Budget(**values) for model, values in budgets.items()}
            if (folder / "results.jsonl").exists():
                state.results = [json.loads(line) for line in (folder / "results.jsonl").read_text().splitlines()]
                state.finished()
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(f"state={str(folder)!r} is damaged ({error}); give another directory") from None
        return state

    def finished(self) -> set[Arm]:
        """Arms with a result."""
        return {Arm(**{name: row[name] for name in Arm.__dataclass_fields__}) for row in self.results}

    def write(self) -> None:
        """Replace both files, each atomically."""
        self.folder.mkdir(parents=True, exist_ok=True)
        budgets = {model: asdict(budget) for model, budget in self.budgets.items()}
        replace_text(self.folder / "budget.json", json.dumps(budgets, indent=1) + "\n")
        replace_text(self.folder / "results.jsonl", "".join(json.dumps(row) + "\n" for row in self.results))


def replace_text(path: Path, text: str) -> None:
    """Write a file so that it is never half there."""
    partial = path.with_suffix(".partial")
    partial.write_text(text)
    os.replace(partial, path)


# ---------------------------------------------------------------- training


class Trainer:
    """Trains arms on one device until the time is up."""

    def __init__(self, study: Study, state: State, corpus: Corpus, device: torch.device) -> None:
        self.study, self.state = study, state
        self._corpus, self._device = corpus, device
        self._models: dict[str, ByteModel] = {}

    def run(self, seconds: float, clock: Callable[[], float] = time.perf_counter) -> None:
        """Train the arms that are left, as far as they fit into `seconds`."""
        deadline = clock() + seconds
        for arm in self.study.arms():
            if arm in self.state.finished():
                continue
            if arm.model not in self.state.budgets:
                if deadline - clock() < LATE_SHARE * seconds:
                    break
                self.state.budgets[arm.model] = self._budget(arm.model, seconds, clock)
                self.state.write()
            if clock() + self.state.budgets[arm.model].seconds(self.study, arm) < deadline:
                self._train(arm, clock)

    def _model(self, name: str) -> ByteModel:
        """The untrained model, from which every arm starts."""
        import torch

        if name not in self._models:
            with torch.random.fork_rng(devices=[]):
                torch.manual_seed(0)
                self._models[name] = ByteModel(self.study.models[name]).to(self._device)
        return self._models[name]

    def _budget(self, model: str, seconds: float, clock: Callable[[], float]) -> Budget:
        """Measure the time per step, and fit all arms of a model into `seconds`."""
        from benchmarks.speedup.lockstep import seconds_per_step

        arms = [arm for arm in self.study.arms() if arm.model == model]
        sizes = sorted({self.study.pass_windows(arm) for arm in arms})
        step_s = {
            str(windows): seconds_per_step(self._model(model), windows, self.study.length, MEASURED_STEPS, clock)
            for windows in sizes
        }
        affordable = USED_SHARE * seconds / sum(seconds_per_token(self.study, arm, step_s) for arm in arms)
        unit = self.study.points * math.lcm(*self.study.step_tokens)
        budget = Budget(tokens=unit * max(1, int(affordable / unit)), step_s=step_s)
        print(f"{model}: {budget.tokens:,} tokens for each of {len(arms)} arms", flush=True)
        return budget

    def _train(self, arm: Arm, clock: Callable[[], float]) -> None:
        import torch

        from benchmarks.speedup.lockstep import Plan, train

        study, started = self.study, clock()
        steps = self.state.budgets[arm.model].tokens // arm.step_tokens
        plan = Plan(
            learners=arm.learners,
            decoupled=arm.decoupled,
            windows=study.windows(arm),
            length=study.length,
            steps=steps,
            points=study.points,
        )
        losses = [
            round(loss, 4) if math.isfinite(loss) else None
            for loss in train(plan, self._model(arm.model), self._corpus)
        ]
        gc.collect()  # the models of this arm; then their memory
        torch.cuda.empty_cache()
        row = {**asdict(arm), "steps": steps, "tokens": steps * arm.step_tokens, "losses": losses}
        self.state.results.append({**row, "seconds": round(clock() - started, 1), "device": self._device.type})
        self.state.write()
        print(f"{arm.model}, {arm.step_tokens:,} tokens per step, {arm.method}: loss {losses[-1]}", flush=True)


# ---------------------------------------------------------------- reports


def draw(state: State) -> list[Path]:
    """A chart of held-out loss over tokens for each model; the files."""
    files = []
    for model in dict.fromkeys(row["model"] for row in state.results):
        rows = [row for row in state.results if row["model"] == model]
        panels = {
            f"{size:,} tokens per step": [_curve(row) for row in rows if row["step_tokens"] == size]
            for size in sorted({row["step_tokens"] for row in rows})
        }
        files.append(state.folder / f"loss-{model}.svg")
        charts.save(charts.losses(f"{model}: held-out loss, nats per byte", panels), files[-1])
    return files


def _curve(row: dict[str, Any]) -> charts.Curve:
    known = [(number, loss) for number, loss in enumerate(row["losses"], 1) if loss is not None]
    xs = [row["tokens"] * number / len(row["losses"]) for number, _ in known]
    return charts.Curve(row["method"], xs, [loss for _, loss in known])


def summary(study: Study, state: State, minutes: float) -> str:
    """Final losses, the gap to data-parallel, and the time that is left."""
    losses = {(row["model"], row["step_tokens"], row["method"]): row["losses"][-1] for row in state.results}
    lines = [["model", "tokens per step", "method", "loss", "gap"]]
    for (model, size, method), loss in sorted(losses.items()):
        base = losses.get((model, size, DATA_PARALLEL))
        gap = f"{loss / base - 1:+.1%}" if loss and base and method != DATA_PARALLEL else ""
        lines.append([model, f"{size:,}", method, f"{loss}", gap])
    done = state.finished()
    left = [arm for arm in study.arms() if arm not in done]
    measured = [arm for arm in left if arm.model in state.budgets]
    seconds = sum(state.budgets[arm.model].seconds(study, arm) for arm in measured)
    new = {arm.model for arm in left} - set(state.budgets)
    total = seconds / 60 + minutes * len(new)
    return f"{table(lines)}\n{len(done)} arms done, {len(left)} left, about {total:.1f} minutes"


def gpu(options: Gpu) -> int:
    """Exit status."""
    choice("device", options.device, ("cuda", "cpu"))
    if not 0 < options.minutes < math.inf:
        raise ConfigError(f"minutes={options.minutes:g} must be a finite number above 0")
    state = State.read(options.state)
    study = GPU_STUDY if options.device == "cuda" else CPU_STUDY
    if options.draw and not state.results:
        raise ConfigError(f"state={str(options.state)!r} has no results to draw; run without --draw first")
    if not options.draw:
        _train(options, study, state)
        print(summary(study, state, options.minutes))
    for file in draw(state):
        print(f"chart: {file}")
    return 0


def _train(options: Gpu, study: Study, state: State) -> None:
    import torch

    from benchmarks.recipe.data import load_corpus

    if options.device == "cuda" and not torch.cuda.is_available():
        raise ConfigError("torch finds no GPU; use --device cpu to try the script with a tiny model")
    if options.device == "cpu":
        torch.set_num_threads(1)
    Trainer(study, state, load_corpus("stdlib"), torch.device(options.device)).run(60 * options.minutes)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    return run_module("benchmarks.speedup.gpu", Gpu, gpu, argv)


if __name__ == "__main__":
    sys.exit(main())
