"""The lasting problems of a run, which the headline names and the warnings explain."""

from __future__ import annotations

from atoll.monitor.view.run_view import RunView
from atoll.protocol.problems import Problem


def current_problems(view: RunView) -> list[Problem]:
    """Return the run's problems, blocking ones first."""
    problems = list(view.alerts.problems)
    if view.alerts.store_problem is not None:
        problems.insert(0, view.alerts.store_problem)
    if view.evaluations.fault is not None:
        problems.append(view.evaluations.fault.as_problem())
    if not view.phase.has_syncer:
        problems = [problem for problem in problems if not problem.is_blocking]
    return sorted(problems, key=lambda problem: not problem.is_blocking)
