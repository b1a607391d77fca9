"""Runs all checks of the audit, and reports the result."""

import json
import math
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from safetensors import SafetensorError

from tools.audit.checks import DiffersError, NotAuditableError, compare, require
from tools.audit.files import download
from tools.audit.merges import Merges, redo_merges
from tools.audit.orthogonalization import TOLERANCE
from tools.audit.pace import check_pace
from tools.audit.run import Run
from tools.audit.summary import recount
from tools.audit.token_counts import Coverage, check_token_counts

DAMAGED_RECORD = (IndexError, KeyError, TypeError, ValueError, StopIteration, RecursionError, SafetensorError)


def main(location: str) -> int:
    """Audit the run in a directory or a bucket, print the result, and return the exit status."""
    try:
        report = _audit_location(location)
    except DiffersError as error:
        print(f"audit: FAILED: {error}", file=sys.stderr)
        return 1
    except (NotAuditableError, OSError) as error:
        print(f"audit: cannot read the run ({error}); pass a finished run with kept contributions")
        return 2
    except DAMAGED_RECORD as error:
        print(f"audit: FAILED: a record is damaged: {type(error).__name__} {error}", file=sys.stderr)
        return 1
    for line in report:
        print(f"audit: {line}")
    return 0


def _audit_location(location: str) -> list[str]:
    if "://" not in location:
        return audit(Path(location))
    with tempfile.TemporaryDirectory() as folder:
        download(location, Path(folder))
        return audit(Path(folder))


def audit(directory: Path) -> list[str]:
    """Check a run, and return the lines of the report. Raises DiffersError and NotAuditableError."""
    if not any((directory / "contributions").glob("slot-*")):
        raise NotAuditableError("no contributions in it: it ran without --keep-contributions")
    run = Run(directory)
    settings = tomllib.loads((directory / "run.toml").read_text())
    require(settings == run.method_settings, "run.toml is not what the run began with, which is on the tape")
    merges = redo_merges(run)
    quorum_count = check_pace(run)
    coverage = check_token_counts(run, merges.tokens)
    merged_share = _check_summary(run)
    return list(_report(run, merges, quorum_count, coverage, merged_share))


def _check_summary(run: Run) -> float:
    """Compare the recounted figures with summary.json, and return the run's yield."""
    recounted = recount(run)
    recorded = json.loads((run.directory / "summary.json").read_text())
    has_coarse_losses = (run.directory / "overview.msgpack").exists()  # It keeps old losses in 1,024 sums.
    if has_coarse_losses and recounted["train_loss"]:
        train_loss = recounted.pop("train_loss")
        require(math.isclose(train_loss, recorded["train_loss"], rel_tol=0.01), "train_loss")
    compare(recounted, recorded)
    return recounted["yield"]


def _report(run: Run, merges: Merges, quorum_count: int, coverage: Coverage, merged_share: float) -> Iterator[str]:
    verdict = "equal as far as it was logged" if coverage.unlogged_sessions else "all equal"
    counts = f"{quorum_count} quorums, {len(run.session_ends)} sessions"
    yield f"{verdict}: {merges.merge_count} merges redone to the hash of model/, {counts},"
    recoveries = run.of_kind("recoveredline")
    if recoveries:
        terms = len({head["term"] for head in run.heads})
        undone = sum(line["undone_merges"] for line in recoveries)
        yield f"{terms} terms join, with {len(recoveries)} recovered fragments and {undone} undone merges,"
    yield f"yield {merged_share:.4f} and all other figures as in summary.json"
    if run.settings["merge"] == "orthogonalize":
        yield f"orthogonalized deltas are right within {TOLERANCE:.1%}; {merges.skipped_bands} bands were skipped"
    if coverage.unreported_steps:
        sessions = ", ".join(f"{steps} of {name}" for name, steps in sorted(coverage.unreported_steps.items()))
        yield f"steps after the last report of a session that was cut off, which are in no figure: {sessions}"
    if coverage.unlogged_sessions:
        sessions = ", ".join(coverage.unlogged_sessions)
        yield f"NOT counted again, but taken as reported: steps, tokens and losses of {sessions};"
        yield f"{run.directory / 'steps'} lacks their step logs (JoinOptions.step_log_dir, or a learner's own --run)"
