"""`atoll eval`."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.cli.run_source import run_source
from atoll.common.bucket import is_bucket
from atoll.common.options import argument, option
from atoll.common.stdio import interrupted_by_signals
from atoll.common.units import interval_s
from atoll.errors import ConfigError, RunError
from atoll.launcher.evaluation import Evaluator, RemoteEvaluation, follow_store
from atoll.protocol.ticket import is_ticket

NICE = 10
EXAMPLE = "atoll eval runs/first -- python evaluate.py"


@dataclass(frozen=True, kw_only=True)
class Eval:
    """Evaluate the merged model with your command, until the run is over. Ctrl-C ends only the evaluation.

    \b
        atoll eval runs/first -- python evaluate.py
        ATOLL_JOIN=atoll1:... atoll eval --every 1h -- python evaluate.py

    The command receives the path of a model file, or of a folder above 5 GB, as its last argument. It must end its
    output with a number; lower is better. Results appear in the status, the dashboard and the trackers, unless the
    ticket is read-only. With the run's directory or bucket, Atoll also keeps the best checkpoint.
    """

    words: tuple[str, ...] = argument(
        "Directory or bucket of the run, then -- and your command. Omit the run to use the ticket in ATOLL_JOIN.", ()
    )
    every: str | None = option(
        "Time between two evaluations, such as 10m or 2h. Default: wait ten times as long as the last one took."
    )


@command(Eval)
@interrupted_by_signals()
def main(options: Eval) -> int:
    """Return 0 when the run is over."""
    first = next(iter(options.words), "")
    has_run = os.path.isfile(os.path.join(first, "run.toml")) or is_bucket(first) or is_ticket(first)
    if not (words := options.words[has_run:]):
        raise ConfigError(f"the command is missing; give it last, such as: {EXAMPLE}")
    if shutil.which(words[0]) is None:
        raise ConfigError(f"{words[0]!r} is {'not' if has_run else 'neither a run nor'} a command; use: {EXAMPLE}")
    evaluator = Evaluator(words, None if options.every is None else interval_s("every", options.every), warn)
    source = run_source(first * has_run)
    os.nice(NICE)
    try:
        if isinstance(source, str):
            RemoteEvaluation(source, evaluator).follow()
        else:
            follow_store(source, evaluator)
    except OSError as error:
        raise RunError(
            f"the model or its result cannot be stored ({error}); fix that, and repeat the command"
        ) from error
    print("the run is over")
    return 0
