"""`atoll set`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

from atoll.cli.arguments import command
from atoll.cli.settings import Setting, parse_settings, respell, spelling_of
from atoll.common.bucket import Location
from atoll.common.options import argument
from atoll.errors import ConfigError, RunError
from atoll.launcher.handles.control import request_changes
from atoll.launcher.handles.stored_run import StoredRun
from atoll.protocol.config import RunConfig, with_changes
from atoll.storage.tape.files import load_past
from atoll.syncer.machine.slots.tuning import RESCALED, SWITCH, TUNABLE, apply_changes, describe_changes, length_in
from atoll.syncer.persistence.bootstrap import resumed_run

SPELLINGS = {name: spelling_of(name) for name in TUNABLE}
WHOLE_NUMBERS = ("quorum", "batch_tokens", "steps", "tokens")


@dataclass(frozen=True, kw_only=True)
class Set:
    """Change settings of a run in progress, from its next slot on.

    lr-scale: a factor of at most 1 on the learning rate of all learners, which replaces any earlier one.
    outer-lr and outer-momentum: the outer Nesterov step. quorum: learners needed for a merge; 0: the default.
    grace: share of the spare time for which a slot waits for slower learners; 0: none. batch-tokens: tokens in one
    step of the run. steps, tokens or epochs: a greater length, in the run's unit. exclusion: on (the default) or
    off; whether to drop the work of learners that disagree with other sites. The change is recorded on the tape
    and survives a restart of the syncer; run.toml keeps the initial settings.
    """

    run: Location = argument("Directory or bucket of the run.")
    changes: tuple[str, ...] = argument("Settings as NAME=VALUE, such as outer-lr=0.5.", ())


@command(Set)
def main(options: Set) -> int:
    """Return 0 once the change is in effect."""
    changes = changes_of(options.changes)
    try:
        change_settings(StoredRun(options.run), changes)
    except ConfigError as error:
        raise ConfigError(respell(str(error), SPELLINGS)) from error
    return 0


def change_settings(run: StoredRun, changes: dict[str, int | float]) -> None:
    """Send the changes to the run's syncer, and print its answer. Raises ConfigError if they are refused."""
    opened = resumed_run(run.location)
    if opened is None:
        raise RunError(
            f"the run in {run.location} has not begun, because no learner has joined; set its options when you start it"
        )
    if run.is_over() or not run.has_syncer():
        raise RunError(f"the run in {run.location} has no running syncer; {_remedy_without_syncer(run, changes)}")
    earlier_changes = load_past(run.tape, opened.config.norm_steps_max).snapshot.run_state().changes
    current_config = with_changes(opened.config, earlier_changes)
    apply_changes(current_config, changes)  # This only validates the changes, before anything is sent.
    answer = request_changes(run, changes)
    if answer.refused:
        raise ConfigError(answer.refused)
    description = describe_changes(answer.changes)
    print(f"from slot {answer.slot} on: {respell(description, SPELLINGS)}")
    if answer.progress is not None:
        print(RESCALED.format(answer.progress))


def _remedy_without_syncer(run: StoredRun, changes: dict[str, int | float]) -> str:
    length = length_in(changes)
    if not length.amount:
        return "settings can only change while it is running"
    option = f"--{length.unit} {max(length)}"
    return f"to continue it for {length} in total, use `atoll run --run {run.location} {option} SCRIPT`"


def changes_of(words: Sequence[str]) -> dict[str, int | float]:
    """Parse NAME=VALUE words into settings by name. Raises ConfigError."""
    names = ", ".join(SPELLINGS.values())
    if not words:
        raise ConfigError(f"nothing to change; give NAME=VALUE, like outer-lr=0.5, for {names}")
    fixed = {spelling_of(field.name): f"cannot change during a run; choose from {names}" for field in fields(RunConfig)}
    values = parse_settings(words, [_setting(name) for name in TUNABLE], fixed)
    return {name: SWITCH.index(value) if isinstance(value, str) else value for name, value in values.items()}


def _setting(name: str) -> Setting:
    if name == "exclusion":
        return Setting(name, str, choices=SWITCH)
    return Setting(name, int if name in WHOLE_NUMBERS else float)
