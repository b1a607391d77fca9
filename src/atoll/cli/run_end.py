"""summary.json and the closing lines of a run."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.cli.console import warn
from atoll.common.bucket import Location
from atoll.common.units import count
from atoll.monitor.analysis.bottlenecks import bottlenecks
from atoll.monitor.analysis.diagnostics import evaluation_rise
from atoll.monitor.analysis.learner_problems import abridge, describe_other_data
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.analysis.summary_file import write_summary
from atoll.monitor.view.overview import load_overview
from atoll.monitor.view.run_view import RunView
from atoll.protocol.model_settings import HINT, RECIPE, parse_settings
from atoll.storage.directory.run_directory import TAPE_FOLDER, read_layout
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.model_writer import find_model
from atoll.storage.models.weight_files import BEST_FILE
from atoll.storage.tape.files import read_past

UNMERGED = "not merged"
"""Label of unmerged work. It is lost if its learner has left; other learners can still upload it."""


def close_run(run_dir: Location, view: RunView, *, end: str) -> dict[str, Any]:
    """Write and return summary.json. The view need not hold all slots. `end` is "finished" or "paused"."""
    whole = view if view.run is None else _whole_view(run_dir)
    evals = EvalLog(run_dir)
    view.evaluations.read(evals)
    whole.evaluations.read(evals)
    summary = summarise(whole, extra={"exit": end})
    write_summary(run_dir, summary, warn)
    return summary


def _whole_view(run_dir: Location) -> RunView:
    view = RunView()
    for entry in read_past(run_dir / TAPE_FOLDER, warn, load_overview(run_dir, view)):
        if entry.record is not None:
            view.feed(entry.record)
    return view


def refresh_summary(run_dir: Location) -> None:
    """Write summary.json after a change to a run without a syncer."""
    whole = _whole_view(run_dir)
    whole.evaluations.read(EvalLog(run_dir))
    write_summary(run_dir, summarise(whole, extra={"exit": "paused"}), warn)


def closing_lines(run_dir: Location, summary: Mapping[str, Any], view: RunView) -> list[str]:
    """Return what is printed at the end of a run. summary.json and `atoll dashboard` have the rest."""
    if view.config is None:
        return ["no learner joined; nothing was trained"]
    returns = sum(summary["sessions"].values()) - len(summary["sessions"])
    again = f", with {count(returns, 'restart')}" if returns else ""
    rate = summary["tokens_per_s"] if summary["training_uptime"] else None  # the first reports give no rate yet
    loss = summary["train_loss"]
    rise = evaluation_rise(view, str(run_dir))
    problems = [] if rise is None else [rise]
    problems += [*describe_other_data(view), *view.alerts.wasted]
    problems += [each.text for each in bottlenecks(view)]
    model = final_model_of(run_dir)
    best = find_model(run_dir / "model" / BEST_FILE)
    return [
        "",
        f"run        {run_dir}: {_state(summary, view)} after {summary['wall_s']:.0f} s",
        f"learners   {len(summary['sessions'])}{again}",
        f"tokens     {summary['tokens']['computed']:,}{'' if rate is None else f' at {rate:,.0f}/s'}{_shares(summary)}",
        *(f"problem    {text}" for text in abridge(problems)),
        f"loss       {'-' if loss is None else f'{loss:.4f} training'}{_evaluated(view)}",
        *([f"note       {view.alerts.local_state}"] if view.alerts.local_state else []),
        *([f"best       {best}"] if best else []),
        f"model      {model or 'none'}",
        *(_how_to_use(run_dir) if model else []),
    ]


def _state(summary: Mapping[str, Any], view: RunView) -> str:
    if summary["phase"] == "over" and not view.lifecycle.was_stopped:
        return "over"
    return f"{'stopped' if view.lifecycle.was_stopped else 'paused'} at {view.position}"


def _shares(summary: Mapping[str, Any]) -> str:
    """Describe the outcomes of the computed tokens, where they are worth reporting."""
    tokens = summary["tokens"]
    refused = summary["contributions"]["refused"]
    found = [
        f"{100 * tokens[name] / tokens['computed']:.1f}% {UNMERGED if name == 'pending' else name}"
        for name in ("merged", "overwritten", "lost", "pending")
        if tokens["computed"] and tokens[name]
    ]
    if refused:
        found.append(f"{count(refused, 'contribution')} refused (`atoll dashboard` says why)")
    return "; " + ", ".join(found) if found else ""


def _evaluated(view: RunView) -> str:
    return f", {view.evaluated.loss:.4f} held-out at {view.evaluated.progress:.0%} of the run" if view.evaluated else ""


def _how_to_use(run_dir: Location) -> list[str]:
    """Return the way from the model's file to the program that has trained it, if that way is known."""
    layout = read_layout(run_dir)
    settings = parse_settings(layout.extra) if layout is not None else {}
    if recipe := RECIPE.fullmatch(settings.get(HINT, "").strip("'")):
        return [f"export     atoll export {run_dir} --to DIR --like {recipe[0]}"]
    if settings.get(HINT, "").strip("'") in ("Megatron", "MaxText"):
        return ["load       see docs/guide/programs.md#use-the-model"]
    if any(name.endswith("config.model_type") for name in settings):
        return [f"export     atoll export {run_dir} --to DIR --like FOLDER   (a model that a learner has saved)"]
    return [] if isinstance(run_dir, Path) else [f"download   atoll export {run_dir} --to DIR"]
