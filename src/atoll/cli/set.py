"""`atoll set`."""

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import cast

from atoll.cli.arguments import command
from atoll.cli.settings import Setting, parse_settings, respell
from atoll.common.files.bucket import Location
from atoll.common.options import argument, spelling_of
from atoll.control.requests import change_settings
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError
from atoll.plan.changes import RESCALED, SWITCHES, TUNABLE, describe_changes
from atoll.protocol.config import SWITCH, RunConfig
from atoll.syncer.service.continuation import TICKETS_EXPIRED, how_to_continue

SPELLINGS = {name: spelling_of(name) for name in TUNABLE}
PLANNED = dict.fromkeys(
    ("learners", "expected-learners", "recipe-batch-tokens"),
    "belongs to the run's plan; change that with `atoll resume RUN --new-recipe`",
)
WHOLE_NUMBERS = ("quorum", "steps", "tokens")


@dataclass(frozen=True, kw_only=True)
class Set:
    """Change settings of a run, from its next slot on. It may be running, paused or over.

    \b
        steps, tokens, epochs     a greater length, in the run's unit
        lr-scale                  a factor of at most 1 on all learning rates; it replaces any earlier one
        checkpoint-minutes        the time between two checkpoints; 0 is the default
        exclusion                 on or off: whether to drop the work of a site that disagrees with the others
        mixed-hyperparameters     on or off: whether to admit sites that state other hyperparameters
        outer-lr, outer-momentum  the outer Nesterov step
        quorum                    the learners that a merge needs; 0 is the default
        grace                     the share of the spare time for which a slot waits for slower learners

    A change survives a restart of the syncer. run.toml keeps the initial settings.
    """

    run: Location = argument("Directory or bucket of the run.")
    changes: tuple[str, ...] = argument("Settings as NAME=VALUE, such as outer-lr=0.5.", ())


@command(Set)
def main(options: Set) -> int:
    """Return 0 once the change is in effect."""
    changes = changes_of(options.changes)
    run = StoredRun(options.run)
    was_over = run.is_over()
    try:
        line = change_settings(run, changes)
    except ConfigError as error:
        raise ConfigError(respell(str(error), SPELLINGS)) from error
    print(f"from slot {line.slot} on: {respell(describe_changes(line.changes), SPELLINGS)}")
    if line.progress is not None:
        print(RESCALED.format(line.progress))
    was_idle = not line.request
    if was_idle and not run.is_over():
        if was_over:
            print(TICKETS_EXPIRED)
        print(how_to_continue(options.run))
    return 0


def changes_of(words: Sequence[str]) -> dict[str, int | float]:
    """Parse NAME=VALUE words into settings by name. Raises ConfigError."""
    names = ", ".join(SPELLINGS.values())
    if not words:
        raise ConfigError(f"nothing to change; give NAME=VALUE, like outer-lr=0.5, for {names}")
    fixed = {spelling_of(field.name): f"cannot change during a run; choose from {names}" for field in fields(RunConfig)}
    values = parse_settings(words, [_setting(name) for name in TUNABLE], fixed | PLANNED)
    return cast(dict[str, int | float], values)


def _setting(name: str) -> Setting:
    if name in SWITCHES:
        return Setting(name, int, choices=SWITCH)
    return Setting(name, int if name in WHOLE_NUMBERS else float)
