"""`atoll set`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.common.bucket import Location, poll_s
from atoll.common.options import argument
from atoll.common.units import quantity
from atoll.errors import ConfigError, RunError
from atoll.protocol.config import choice, in_force
from atoll.storage.directory.operator_requests import answered, ask
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import TapeReader, past_of
from atoll.storage.tape.records import SettingsLine
from atoll.syncer.machine.slots.tuning import RESCALED, SWITCH, TUNABLE, described, length_in, tuned
from atoll.syncer.persistence.bootstrap import resumed_run
from atoll.syncer.persistence.takeover import is_running

POLL_S = 0.1
ANSWER_S = 30.0
NAMES = {"grace": "grace_factor"}
"""Names on the command line that differ from those of the settings."""
WHOLE = ("quorum", "batch_tokens", "steps", "tokens", "exclusion")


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
    run = options.run
    tape = options.run / TAPE_FOLDER
    changes = changes_of(options.changes)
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
    """Parse NAME=VALUE words into settings by name."""
    changes: dict[str, int | float] = {}
    for word in words:
        given, _, text = word.partition("=")
        name = NAMES.get(given, given.replace("-", "_"))
        if name == "tokens":
            text = str(round(quantity(text, "count", name)))
        if name == "exclusion":
            text = str(SWITCH.index(choice(name, text, SWITCH)))
        try:
            changes[name] = int(text) if name in WHOLE else float(text)
        except ValueError:
            kind = "a whole number" if name in WHOLE else "a number"
            raise ConfigError(f"{word!r} must be NAME=VALUE with {kind}, like outer-lr=0.5") from None
    if not changes:
        names = ", ".join(name.removesuffix("_factor").replace("_", "-") for name in TUNABLE)
        raise ConfigError(f"nothing to change; give NAME=VALUE, like outer-lr=0.5, for {names}")
    return changes


def report(line: SettingsLine) -> int:
    """Print the syncer's answer. Raises ConfigError if it refused the change."""
    if line.refused:
        raise ConfigError(line.refused)
    print(f"from slot {line.slot} on: {described(line.changes)}")
    if line.progress is not None:
        print(RESCALED.format(line.progress))
    return 0
