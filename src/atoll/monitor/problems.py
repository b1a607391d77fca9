"""The lasting problems of a run, which the headline names and the warnings explain."""

from __future__ import annotations

from atoll.monitor.run_view import ENDED, RunView
from atoll.protocol.problems import Problem


def current_problems(view: RunView) -> list[Problem]:
    """Return the run's problems, blocking ones first."""
    problems = list(view.problems)
    if view.store_problem is not None:
        problems.insert(0, view.store_problem)
    if view.eval_fault is not None:
        problems.append(view.eval_fault.as_problem())
    if view.phase in ENDED:
        problems = [problem for problem in problems if not problem.is_blocking]
    return sorted(problems, key=lambda problem: not problem.is_blocking)
