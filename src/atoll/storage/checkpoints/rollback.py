"""Returns a run to a checkpoint, and extends a run that has no syncer.

Both write a tape file in a term of their own. The caller must have checked that no syncer is running.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from functools import partial

from atoll.common.bucket import Location
from atoll.errors import DamagedError, RunError
from atoll.protocol.config import Length, RunConfig, in_force
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.ticket import TICKET_FILE, is_over
from atoll.storage.checkpoints.reader import CheckpointReader, copy_checkpoint
from atoll.storage.checkpoints.reopening import reopening_lines
from atoll.storage.directory.run_directory import KEY_FILE, open_rundir
from atoll.storage.directory.terms import Term, check_term, newest_number
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.files import Tape, past_of
from atoll.storage.tape.records import BEST, Checkpoint, Record, ReopenedLine, SettingsLine, checkpoint_name
from atoll.tensors.layout import Layout


class IdleRun:
    """A run without a syncer. Each object makes one change.

    Args:
        run_dir: Directory or bucket of the run.
        config: The settings with which it began.
        layout: Its layout.
    """

    def __init__(self, run_dir: Location, config: RunConfig, layout: Layout) -> None:
        self._dir = open_rundir(run_dir, config.run_id)
        self._reader = CheckpointReader(run_dir, config, layout)
        self._last_term = newest_number(run_dir)
        self._config = config
        self._past = past_of(self._dir.tape, config.norm_steps_max)
        self._length = in_force(config, self._past.standing.record().changes).length

    def roll_back(self, target: Checkpoint, *, skip_data: bool = False, lr_scale: float | None = None) -> float:
        """Return the run to a checkpoint, keep its newest one for an undo, and write model/.

        Args:
            target: The checkpoint.
            skip_data: Keep the present position in the data. A run by epochs then keeps its progress too.
            lr_scale: A new value for that setting.

        Returns:
            The progress from which the run continues.

        Raises:
            RunError: The checkpoint is damaged. Nothing has changed then.
        """
        target = self._checked(target)
        term = self._take_term()
        if target.kind == BEST:  # the evaluation may replace its files
            target = copy_checkpoint(self._dir.path, target, checkpoint_name(term.number, 1))
        target = self._with_present_data(target) if skip_data else target
        lines = self._reopening(target, term, ReasonCode.ROLLED_BACK)
        line = lines.pop()
        assert isinstance(line, ReopenedLine)
        if lr_scale is not None:  # it comes first, so that no crash leaves a rollback without it
            lines.append(SettingsLine(line.now_ns, line.slot + 1, (("lr_scale", lr_scale),), ""))
        self._write(term, [*lines, line])
        self._reader.export(line.checkpoints[-1])
        return line.progress

    def _with_present_data(self, target: Checkpoint) -> Checkpoint:
        """Move the checkpoint's position in the data. Otherwise a return to it after a crash would undo the skip."""
        standing = self._past.standing.record()
        target = replace(target, data=DataLedger(standing.data).release())
        if not self._length.epochs:
            return target
        return replace(target, epochs=standing.epochs, progress=standing.progress, length=self._length)

    def extend(self, length: Length) -> float:
        """Give the run a greater length, rounded to whole slots, and reopen it if it has reached its end.

        Returns:
            The progress toward the new length.

        Raises:
            RunError: The run's last checkpoint is damaged or missing.
        """
        standing = self._past.standing.record()
        final = self._final_checkpoint() if standing.last >= 0 or standing.phase == "over" else None
        term = self._take_term()
        progress = self._length.rescaled(standing.progress, length)
        lines = [] if final is None else self._reopening(final, term, ReasonCode.RUN_OVER)
        changes = tuple((unit, value) for unit, value in length._asdict().items() if value)
        self._write(
            term, [*lines, SettingsLine(self._past.last_ns, standing.reached + 1, changes, "", progress=progress)]
        )
        return progress

    def _final_checkpoint(self) -> Checkpoint:
        """Return the checkpoint of the newest model, with the run's present progress."""
        committed = self._past.standing.committed
        standing = self._past.standing.record()
        for newest in committed.ancestors()[-1:]:
            if not committed.merges_since(newest):
                return replace(self._checked(newest), length=self._length, progress=standing.progress)
        raise RunError(
            f"the run in {self._dir.path} was interrupted at its end; let it finish with its old length, and then "
            "extend it"
        )

    def _checked(self, checkpoint: Checkpoint) -> Checkpoint:
        try:
            return self._reader.for_training(checkpoint)
        except DamagedError as error:
            remedy = f"choose an intact checkpoint from the list of `atoll rollback {self._dir.path}`"
            raise RunError(f"{error.damage}; {remedy}") from error

    def _take_term(self) -> Term:
        """Take the next term, then reread the tape, because an old syncer could commit lines until now."""
        term = self._dir.take_term(self._last_term, released=True)
        self._past = past_of(self._dir.tape, self._config.norm_steps_max)
        return term

    def _reopening(self, target: Checkpoint, term: Term, code: ReasonCode) -> list[Record]:
        return reopening_lines(self._past.standing, target, self._length, term.number, self._past.last_ns, code)

    def _write(self, term: Term, lines: list[Record]) -> None:
        run = self._dir.path
        if is_over(run):  # the run's token is gone, so the next syncer creates new credentials
            (run / KEY_FILE).unlink(missing_ok=True)
            (run / TICKET_FILE).unlink()
        fence = partial(check_term, run, term)
        with closing(Tape(self._dir.tape, term.number, term.holder, self._past, fence=fence)) as tape:
            for line in lines:
                tape.append(line, sync=isinstance(line, ReopenedLine) or line is lines[-1])
