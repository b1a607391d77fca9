"""Returns a run to a checkpoint, and changes the settings or the plan of a run that has no syncer.

Each writes a tape file in a term of its own. The caller must have checked that no syncer is running.
"""

import time
from collections.abc import Container, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial

from atoll.common.files.bucket import Location
from atoll.errors import DamagedError, RunError
from atoll.plan.changes import apply_changes
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.ticket import TICKET_FILE, is_over
from atoll.storage.checkpoints.reader import CheckpointReader, copy_checkpoint
from atoll.storage.checkpoints.reopening import Reopening, end_sessions
from atoll.storage.directory.operator_requests import remove_request
from atoll.storage.directory.run_directory import EXPIRED_TICKET_FILE, KEY_FILE, open_rundir
from atoll.storage.directory.site_tickets import read_site_tickets, revoke_site_ticket
from atoll.storage.directory.terms import Term, check_term, newest_number
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.files import Tape, load_past
from atoll.storage.tape.first_settings import check_unedited
from atoll.storage.tape.records import (
    NO_LAST_SLOT,
    Checkpoint,
    CheckpointKind,
    Record,
    ReopenedLine,
    SettingsLine,
    checkpoint_name,
)
from atoll.storage.tape.states import Phase
from atoll.tensors.layout import Layout


class IdleRun:
    """A run without a syncer. Use a new object for each change.

    Args:
        run_dir: Directory or bucket of the run.
        config: The settings with which the run began.
        layout: The model's layout.
    """

    def __init__(self, run_dir: Location, config: RunConfig, layout: Layout) -> None:
        check_unedited(run_dir)
        self._dir = open_rundir(run_dir, config.run_id)
        self._reader = CheckpointReader(run_dir, config, layout)
        self._last_term = newest_number(run_dir)
        self._config = config
        self._past = load_past(self._dir.tape, config.norm_steps_max)

    def roll_back(self, target: Checkpoint, *, skip_data: bool = False, lr_scale: float | None = None) -> ReopenedLine:
        """Return the run to a checkpoint, keep the newest checkpoint for an undo, and write model/.

        Args:
            target: The checkpoint.
            skip_data: Keep the present position in the data. A run by epochs then keeps its progress too.
            lr_scale: A new factor on all learners' learning rates.

        Returns:
            The line on the tape.

        Raises:
            RunError: The checkpoint is damaged. Nothing has changed then.
        """
        target = self._prepare_for_training(target)
        with self._holding_term() as term:
            return self._return_to(target, term, skip_data=skip_data, lr_scale=lr_scale)

    def _return_to(self, target: Checkpoint, term: Term, *, skip_data: bool, lr_scale: float | None) -> ReopenedLine:
        if target.kind == CheckpointKind.BEST:  # It is copied, because the evaluation may delete its files.
            target = copy_checkpoint(self._dir.path, target, checkpoint_name(term.number, 1))
        if skip_data:
            target = self._with_present_data(target)
        *lines, reopened = self._reopening(target, term).roll_back()
        assert isinstance(reopened, ReopenedLine)
        if lr_scale is not None:
            # The setting is written first, so that a crash cannot leave the rollback without it.
            lines.append(SettingsLine(reopened.now_ns, reopened.slot + 1, (("lr_scale", lr_scale),), request=""))
        self._write(term, [*lines, reopened])
        self._reader.export(reopened.checkpoints[-1])
        return reopened

    def _with_present_data(self, target: Checkpoint) -> Checkpoint:
        """Return the checkpoint with the run's present position in the data.

        The checkpoint itself must change, or a return to it after a crash would read the skipped data again.
        """
        state = self._past.snapshot.run_state()
        target = replace(target, data=DataLedger(state.data).released()._replace(plan=target.data.plan))
        if not state.plan.length.epochs:
            return target
        plan = replace(target.plan, length=state.plan.length, has_owners_length=state.plan.has_owners_length)
        return replace(target, epochs=state.epochs, progress=state.progress, plan=plan)

    def end_sessions(self, names: Container[str]) -> None:
        """Record that these sites restart to propose a plan, so that this is no failure even if the plan stays."""
        with self._holding_term() as term:
            state = self._past.snapshot.run_state()
            sessions = [known for known in state.sessions if known.session.name in names]
            lines = end_sessions(sessions, self._past.last_ns, ReasonCode.NEW_RECIPE)
            self._write(term, list(lines))

    def change_plan(self, plan: Plan, data_setters: tuple[str, ...] | None = None) -> ReopenedLine:
        """End all sessions, and continue with another plan. Reopens a finished run.

        The run continues from its newest checkpoint, which has all merges unless its syncer has crashed. The
        arguments are those of `Reopening.change_plan`.

        Raises:
            ConfigError: The run cannot continue with this plan.
            RunError: The run has no model, or its newest checkpoint is damaged. Nothing has changed then.
        """
        with self._holding_term() as term:
            ancestors = self._past.snapshot.committed.ancestors()
            if not ancestors:
                raise RunError(f"the run in {self._dir.path} has no model yet; start a new run with the new recipe")
            target = self._prepare_for_training(ancestors[-1])
            if not self._past.snapshot.committed.merges_since(ancestors[-1]):
                # The sites may have reported their last offsets after the checkpoint began.
                target = replace(target, data=DataLedger(self._past.snapshot.run_state().data).released())
            lines = self._reopening(target, term).change_plan(plan, data_setters)
            self._write(term, lines)
        assert isinstance(lines[-1], ReopenedLine)
        return lines[-1]

    def change(self, changes: Mapping[str, int | float]) -> SettingsLine:
        """Record other settings. A greater length reopens a run that has reached its end.

        Returns:
            The line on the tape. After an extension, it has the progress toward the new length.

        Raises:
            ConfigError: A change is not allowed.
            RunError: The run must be reopened, but its last checkpoint is damaged or missing.
        """
        with self._holding_term() as term:
            state = self._past.snapshot.run_state()
            _, plan = apply_changes(with_changes(self._config, state.changes), state.plan, changes)
            old_length = self._config.in_whole_slots(state.plan.length)
            length = self._config.in_whole_slots(plan.length)
            is_extended = length != old_length
            has_reached_end = state.last != NO_LAST_SLOT or state.phase == Phase.OVER
            lines = []
            if is_extended and has_reached_end:
                lines = self._reopening(self._final_checkpoint(), term).extend()
            progress = old_length.rescaled(state.progress, length) if is_extended else None
            line = SettingsLine(self._past.last_ns, state.reached + 1, tuple(changes.items()), "", progress=progress)
            self._write(term, [*lines, line])
        return line

    def _final_checkpoint(self) -> Checkpoint:
        """Return the checkpoint of the newest model, with the run's present progress."""
        committed = self._past.snapshot.committed
        ancestors = committed.ancestors()
        if ancestors and committed.merges_since(ancestors[-1]) == 0:
            state = self._past.snapshot.run_state()
            final = self._prepare_for_training(ancestors[-1])
            return replace(final, plan=state.plan, progress=state.progress)
        raise RunError(
            f"the run in {self._dir.path} was interrupted at its end; let it finish with its old length, and then "
            "extend it"
        )

    def _prepare_for_training(self, checkpoint: Checkpoint) -> Checkpoint:
        try:
            return self._reader.for_training(checkpoint)
        except DamagedError as error:
            remedy = f"choose an intact checkpoint from the list of `atoll rollback {self._dir.path}`"
            raise RunError(f"{error.damage}; {remedy}") from error

    @contextmanager
    def _holding_term(self) -> Iterator[Term]:
        """Hold the next term, and read the tape again, because an old syncer may have committed lines until now."""
        with self._dir.holding_term(self._last_term) as term:
            self._past = load_past(self._dir.tape, self._config.norm_steps_max)
            remove_request(self._dir.path)  # Its syncer is gone, and it must not override this newer change.
            yield term

    def _reopening(self, target: Checkpoint, term: Term) -> Reopening:
        return Reopening(self._past.snapshot, target, self._config, term.number, self._past.last_ns)

    def _write(self, term: Term, lines: list[Record]) -> None:
        """Commit the lines in a new tape file. If they reopen a finished run, remove its old credentials first."""
        run = self._dir.path
        if is_over(run) and any(isinstance(line, ReopenedLine) for line in lines):
            # All tickets have expired with the run. Without these files, the next syncer creates new credentials.
            for ticket in read_site_tickets(run, time.time()):
                revoke_site_ticket(run, ticket)
            (run / KEY_FILE).unlink(missing_ok=True)
            (run / EXPIRED_TICKET_FILE).unlink(missing_ok=True)
            (run / TICKET_FILE).unlink()
        fence = partial(check_term, run, term)
        with closing(Tape(self._dir.tape, term.number, term.holder, self._past, fence=fence)) as tape:
            for line in lines:
                is_commit = isinstance(line, ReopenedLine) or line is lines[-1]
                tape.append(line, sync=is_commit)
