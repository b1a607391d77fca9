"""Runs one plan and classifies how it ended."""

from __future__ import annotations

import gc
import re
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.simulation.coverage import Coverage
from tests.simulation.faults import FaultWorld, NoProgress
from tests.simulation.plan import Plan
from tests.simulation.random_plans import draw

SESSION = re.compile(r"[\w.-]+#\d+")
"""How a session is written: name#generation."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a plan ended. kind: ok | crash | safety | liveness."""

    seed: int
    kind: str
    text: str = ""
    slots: int = 0
    coverage: Counter[tuple[str, str]] = field(default_factory=Counter)
    """What was met, by (class of things, thing): see coverage.py."""

    @property
    def said(self) -> str:
        """What went wrong, in one line. Of a traceback: the error itself."""
        return self.text.strip().rpartition("\n")[2]

    @property
    def sort(self) -> str:
        """Failures that read alike but for sessions and numbers are of one sort; all without progress are."""
        if self.kind == "liveness":
            return self.kind
        text = re.sub(r"\d+", "#", SESSION.sub("somebody", self.said))
        return f"{self.kind} {text[:80]}".strip()


def run_plan(plan: Plan) -> FaultWorld:
    """Run it to its end. AssertionError: safety. NoProgress: liveness. Anything else: a crash."""
    world = FaultWorld(plan)
    world.run_plan()
    return world


def watched(
    plan: Plan, on_start: Callable[[FaultWorld], None] = lambda world: None
) -> tuple[Outcome, FaultWorld | None]:
    """Run a plan and catch what it does; the world as it was then, None where it could not be made."""
    world = None
    coverage = Coverage()
    try:
        with coverage.watching():
            world = FaultWorld(plan, coverage)
            on_start(world)
            world.run_plan()
    except NoProgress as error:
        kind = "liveness"
        text = str(error)
    except AssertionError as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        kind = "safety"
        text = f"{error} ({frame.filename.rpartition('/')[2]}:{frame.lineno})"
    except Exception:
        kind = "crash"
        text = traceback.format_exc().strip()
    else:
        kind = "ok"
        text = ""
    slots = world.syncer.core.slots.reached if world is not None else 0
    return Outcome(plan.seed, kind, text, slots, coverage.counts), world


def outcome_of(plan: Plan) -> Outcome:
    """Run a plan and catch what it does."""
    # A world keeps all that it makes to its end: looking for garbage meanwhile costs a fifth of the time.
    collects = gc.isenabled()
    gc.disable()
    try:
        return watched(plan)[0]
    finally:
        if collects:
            gc.enable()


def outcome(seed: int) -> Outcome:
    """Draw the plan of a seed and run it."""
    return outcome_of(draw(seed))
