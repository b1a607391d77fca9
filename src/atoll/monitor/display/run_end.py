"""Writes summary.json, and composes the lines that are printed at the end of a run."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.common.files.atomic_files import END_WAIT_S, retry_write, write_atomic
from atoll.common.files.bucket import Location
from atoll.common.stdio import warn
from atoll.common.units import count
from atoll.errors import RunError
from atoll.monitor.analysis.diagnostics import summary_findings
from atoll.monitor.analysis.finding import Finding, FindingKind
from atoll.monitor.analysis.recipe_comparison import RecipeComparison
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.view.overview import Overview
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedPhase
from atoll.plan.model_settings import RECIPE, parse_settings, program_hint
from atoll.storage.directory.run_directory import SUMMARY_FILE, TAPE_FOLDER
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.model_writer import find_model
from atoll.storage.models.weight_files import BEST_FILE
from atoll.storage.tape.files import load_past
from atoll.storage.tape.states import Phase

UNMERGED = "not merged"
"""Label of unmerged work. It is lost if its learner has left; other learners can still upload it."""


def close_run(run_dir: Location, view: RunView, *, is_paused: bool) -> dict[str, Any] | None:
    """Write and return summary.json, and update `view` for the closing lines.

    Returns None if a paused run has no summary, because the next syncer must not wait for a long tape to be read.
    """
    whole = view if view.run is None else _read_whole_view(run_dir, is_paused=is_paused)
    if whole is None:
        return None
    if view.is_partial:
        view.adopt(whole)
    view.evaluations.read(EvalLog(run_dir))
    return _write_summary_of(run_dir, whole, is_paused=is_paused)


def refresh_summary(run_dir: Location) -> None:
    """Write summary.json after a change to a run without a syncer."""
    past = load_past(run_dir / TAPE_FOLDER)
    is_paused = past.snapshot.timeline.phase != Phase.OVER
    whole = _read_whole_view(run_dir, is_paused=is_paused)
    if whole is not None:
        _write_summary_of(run_dir, whole, is_paused=is_paused)


def _read_whole_view(run_dir: Location, *, is_paused: bool) -> RunView | None:
    """Read the tape again, because a live view has dropped old sessions. If that must wait, remove the old summary."""
    overview = Overview(run_dir)
    if is_paused and overview.is_far_behind:
        (run_dir / SUMMARY_FILE).unlink(missing_ok=True)
        return None
    view = RunView()
    overview.read_into(view)
    return view


def _write_summary_of(run_dir: Location, view: RunView, *, is_paused: bool) -> dict[str, Any]:
    view.evaluations.read(EvalLog(run_dir))
    problems = [{"kind": _kind_of(finding), "text": finding.text} for finding in summary_findings(view, str(run_dir))]
    summary = summarise(view, extra={"exit": "paused" if is_paused else "finished", "problems": problems})
    write_summary(run_dir, summary)
    return summary


def write_summary(run_dir: Location, summary: Mapping[str, Any]) -> None:
    """Write summary.json atomically. Waits for the store if necessary; then raises RunError."""
    path = run_dir / SUMMARY_FILE
    data = json.dumps(summary, indent=1).encode() + b"\n"

    def warn_of_wait(error: OSError) -> None:
        warn(f"{path} cannot be written ({error.strerror}); waiting up to {END_WAIT_S:.0f} s for the store")

    try:
        retry_write(lambda: write_atomic(path, data), warn_of_wait)
    except OSError as error:
        raise RunError(
            f"{path} cannot be written ({error.strerror}); everything else of the run is complete"
        ) from error


def _kind_of(finding: Finding) -> str:
    return finding.kind.value if finding.kind is FindingKind.EARLIER else finding.alert.value


def closing_lines(run_dir: Location, summary: Mapping[str, Any] | None, view: RunView) -> list[str]:
    """Return what is printed at the end of a run. summary.json and `atoll dashboard` have the rest."""
    if view.config is None:
        return ["no learner joined; nothing was trained"]
    if summary is None:
        return [f"run        {run_dir}: paused at {view.position}; for its figures: atoll status {run_dir}"]
    lines = [
        "",
        f"run        {run_dir}: {_describe_state(view, summary['phase'])} after {summary['wall_s']:.0f} s",
        f"learners   {_describe_learners(summary['sessions'])}",
        f"tokens     {_describe_tokens(summary)}",
        *(f"stage      {stage['text']}" for stage in summary["stages"]),
        *_recipe_lines(summary),
        *(f"problem    {finding.text}" for finding in summary_findings(view, str(run_dir))),
        f"loss       {_describe_loss(summary['train_loss'], view)}",
    ]
    if view.alerts.local_state:
        lines.append(f"note       {view.alerts.local_state}")
    best = find_model(run_dir / "model" / BEST_FILE)
    if best is not None:
        lines.append(f"best       {best}")
    model = final_model_of(run_dir)
    if model is None:
        return [*lines, "model      none"]
    return [*lines, f"model      {model}", *_how_to_use(run_dir, view)]


def _describe_state(view: RunView, phase: str) -> str:
    if view.lifecycle.was_stopped:
        return f"stopped at {view.position}"
    return "over" if phase == ObservedPhase.OVER else f"paused at {view.position}"


def _describe_learners(session_counts: Mapping[str, int]) -> str:
    learners = len(session_counts)
    restarts = sum(session_counts.values()) - learners
    return f"{learners}, with {count(restarts, 'restart')}" if restarts else str(learners)


def _describe_tokens(summary: Mapping[str, Any]) -> str:
    """Return a line such as "1,000,000 at 5,000/s; 98.0% merged, 2.0% lost"."""
    tokens = summary["tokens"]
    text = f"{tokens['computed']:,}"
    if summary["training_uptime"] and summary["tokens_per_s"] is not None:  # The first reports give no rate yet.
        text += f" at {summary['tokens_per_s']:,.0f}/s"
    outcomes = [
        f"{100 * tokens[outcome] / tokens['computed']:.1f}% {UNMERGED if outcome == 'pending' else outcome}"
        for outcome in ("merged", "overwritten", "lost", "pending")
        if tokens["computed"] and tokens[outcome]
    ]
    refused = summary["contributions"]["refused"]
    if refused:
        outcomes.append(f"{count(refused, 'contribution')} refused (`atoll dashboard` says why)")
    return f"{text}; {', '.join(outcomes)}" if outcomes else text


def _recipe_lines(summary: Mapping[str, Any]) -> list[str]:
    if summary["recipe"] is None:
        return []
    comparison = RecipeComparison(**summary["recipe"])
    return [f"recipe     {comparison.describe_tokens()}"]


def _describe_loss(train_loss: float | None, view: RunView) -> str:
    text = "-" if train_loss is None else f"{train_loss:.4f} training"
    evaluated = view.evaluated
    if evaluated is not None:
        text += f", {evaluated.loss:.4f} held-out at {evaluated.progress:.0%} of the run"
    return text


def _how_to_use(run_dir: Location, view: RunView) -> list[str]:
    """Return a line that says how to load the model in the program that has trained it, if that is known."""
    settings = view.plan.model_settings
    hint = program_hint(settings)
    if hint is not None and RECIPE.fullmatch(hint):
        return [f"export     atoll export {run_dir} --to DIR --like {hint}"]
    if hint is not None:
        return ["load       see docs/guide/programs.md#use-the-model"]
    if any(name.endswith("config.model_type") for name in parse_settings(settings)):
        return [f"export     atoll export {run_dir} --to DIR --like FOLDER   (a model that a learner has saved)"]
    return [] if isinstance(run_dir, Path) else [f"download   atoll export {run_dir} --to DIR"]
