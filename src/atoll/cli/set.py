"""`atoll set`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, fields

from atoll.cli.arguments import command
from atoll.cli.settings import Setting, parse_settings, respell, spelling_of
from atoll.common.bucket import Location, poll_s
from atoll.common.options import argument
from atoll.errors import ConfigError, RunError
from atoll.protocol.config import RunConfig, in_force
from atoll.storage.directory.operator_requests import answered, ask
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import TapeReader, past_of
from atoll.storage.tape.records import SettingsLine
from atoll.syncer.machine.slots.tuning import RESCALED, SWITCH, TUNABLE, described, length_in, tuned
from atoll.syncer.persistence.bootstrap import resumed_run
from atoll.syncer.persistence.takeover import is_running

POLL_S = 0.1
ANSWER_S = 30.0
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
        return change_settings(options.run, changes)
    except ConfigError as error:
        raise ConfigError(respell(str(error), SPELLINGS)) from error


def change_settings(run: Location, changes: dict[str, int | float]) -> int:
    """Send the changes to the run's syncer, and wait for its answer."""
    tape = run / TAPE_FOLDER
    opened = resumed_run(run)
    if opened is None:
        raise RunError(
            f"the run in {run} has not begun, because no learner has joined; set its options when you start it"
        )
    standing = past_of(tape, opened.config.norm_steps_max).standing.record()
    if standing.phase == "over" or not is_running(tape.parent):
        remedy = "settings can only change while it is running"
        if any(length := length_in(changes)):
            given = " ".join(f"--{unit} {value}" for unit, value in length._asdict().items() if value)
            remedy = f"to continue it for {length} in total, use `atoll run --run {run} {given} SCRIPT`"
        raise RunError(f"the run in {run} has no running syncer; {remedy}")
    tuned(in_force(opened.config, standing.changes), changes)
    reader = TapeReader(tape, first=-1)
    request = ask(run, changes)
    deadline = time.monotonic() + ANSWER_S
    while time.monotonic() < deadline:
        for entry in reader.entries():
            if isinstance(entry.record, SettingsLine) and entry.record.request == request.name:
                return report(entry.record)
        time.sleep(poll_s(run, POLL_S))
    answered(run)
    raise RunError(f"the syncer of run {run} did not respond in {ANSWER_S:.0f} s; nothing changed; is it suspended?")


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


def report(line: SettingsLine) -> int:
    """Print the syncer's answer. Raises ConfigError if it refused the change."""
    if line.refused:
        raise ConfigError(line.refused)
    print(f"from slot {line.slot} on: {respell(described(line.changes), SPELLINGS)}")
    if line.progress is not None:
        print(RESCALED.format(line.progress))
    return 0
