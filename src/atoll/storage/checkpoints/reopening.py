"""The tape lines that continue a run from a checkpoint.

They serve a rollback (R40), an extension after the run's end (R38), a new plan (R53) and a fork (R54). Old values
are published as new versions, because version numbers may only grow. A single line commits the change, so a crash
cannot leave it half done.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice

from atoll.plan.stages import Position, describe_differences, describe_position
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.messages import GENERATION_SHIFT, Version
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.data_state import CatalogEntry, DataPlan
from atoll.storage.tape.records import (
    NO_LAST_SLOT,
    Checkpoint,
    CheckpointKind,
    FleetLine,
    FragmentVersion,
    KnownSession,
    MemberLine,
    Record,
    ReopenedLine,
    SessionEndLine,
    StageLine,
    StopLine,
)
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.storage.tape.states import MemberState

NAMED_DIFFERENCES_MAX = 6


class Reopening:
    """The return of a run to one checkpoint. Each method returns the lines for one purpose.

    Args:
        snapshot: The state at the end of the tape.
        target: The checkpoint, as `CheckpointReader.for_training` returns it.
        first: The settings with which the run began.
        term: The term of the writer.
        now_ns: Time on the run's clock.
    """

    def __init__(self, snapshot: RunSnapshot, target: Checkpoint, first: RunConfig, term: int, now_ns: int) -> None:
        self._committed = snapshot.committed
        self._state = snapshot.run_state()
        self._target = target
        self._term = term
        self._now_ns = now_ns
        self._config = with_changes(first, self._state.changes)
        self._is_other_stage = target.plan.stage != self._state.plan.stage
        self._first_generation = (term + 1) << GENERATION_SHIFT
        self.position = Position(target.plan, target.progress, target.tokens, target.epochs)

    def roll_back(self) -> list[Record]:
        """Return the lines of an operator's rollback, which also restores the checkpoint's plan."""
        stage = None
        if self._is_other_stage:
            stage = self._stage_line("a rollback restored its checkpoint's plan", self._target.plan)
        return self._lines(ReasonCode.ROLLED_BACK, stage, self._data_plan_of_target())

    def recover(self) -> list[Record]:
        """Return the lines for a run whose newer model nobody holds. It keeps its plan."""
        lines = self._lines(ReasonCode.ALL_LOST, None, self._state.data.plan)
        # An automatic return to a checkpoint must not revive a run that was stopped early.
        was_stopped_early = self._state.last != NO_LAST_SLOT and self._state.progress < 1
        if was_stopped_early:
            lines.append(StopLine(self._now_ns, self._state.reached))
        return lines

    def extend(self) -> list[Record]:
        """Return the lines that reopen a finished run with its final model."""
        return self._lines(ReasonCode.RUN_OVER, None, self._state.data.plan)

    def change_plan(self, plan: Plan, data_setters: tuple[str, ...] | None = None) -> list[Record]:
        """Return the lines after which only restarted sites are merged.

        Args:
            plan: The next plan.
            data_setters: See `DataPlan.setters`. With None, the data stays.

        Raises:
            ConfigError: The plan is impossible.
        """
        self.position.check_can_continue(plan, is_adopted=self._config.adopt == 1)
        stage = self._stage_line("the owner changed the plan", replace(plan, stage=self._first_generation))
        data_plan = self._state.data.plan
        if data_setters is not None:
            data_plan = data_plan._replace(setters=data_setters)
        return self._lines(ReasonCode.NEW_RECIPE, stage, data_plan)

    def fork_config(self, run_id: str) -> RunConfig:
        """Return the first settings of a fork, which are the present ones."""
        config = self._config
        return replace(config, run_id=run_id, first_run_id=config.order_id, parent_run_id=config.run_id)

    def fork_plan(self) -> Plan:
        """Return the first plan of a fork: the checkpoint's, with any later extension of that plan.

        A fork is made to try another recipe, so its first site states the hyperparameters.
        """
        plan = self._target.plan if self._is_other_stage else self._state.plan
        return replace(plan, stage=self._first_generation, hyperparameters=())

    def fork(self) -> list[Record]:
        """Return the lines that follow the RunLine of a fork."""
        target = self._target
        slot = max(saved.slot for saved in target.fragments)
        ancestors = self._committed.ancestors()
        is_newest = bool(ancestors) and ancestors[-1].slot == target.slot
        lr = self._state.lr if is_newest else 0.0  # A checkpoint stores no learning rate.
        event = f"forked from slot {target.slot} of run {self._config.run_id}"
        stage = replace(self._stage_line(event, self.fork_plan()), slot=slot, lr=lr, earlier_tokens=target.tokens)
        fragments = tuple(self._republished(saved, saved) for saved in target.fragments)
        first_checkpoint = replace(
            target,
            kind=CheckpointKind.TIMED,
            now_ns=self._now_ns,
            slot=slot,
            fragments=fragments,
            plan=stage.plan,
            progress=stage.progress,
        )
        reopened = replace(
            self._reopened_line(ReasonCode.NEW_RECIPE, stage, self._data_plan_of_target()._replace(setters=None)),
            slot=slot,
            checkpoint=None,
            fragments=fragments,
            checkpoints=(first_checkpoint,),
            rollbacks=0,
        )
        return [FleetLine(self._now_ns, data=self._state.fleet.data, base=self._state.fleet.base), reopened]

    def _stage_line(self, event: str, plan: Plan) -> StageLine:
        progress = min(1.0, self.position.progress_under(plan))
        details = ", ".join(islice(describe_differences(self._state.plan_in_force, plan), NAMED_DIFFERENCES_MAX))
        summary = f"{event}: {details}" if details else event
        return StageLine(
            now_ns=self._now_ns,
            slot=self._state.reached,
            text=f"{summary}; the run continues {describe_position(plan, progress)}",
            plan=plan,
            progress=progress,
            first_generation=self._first_generation,
            lr=self._state.lr,
        )

    def _data_plan_of_target(self) -> DataPlan:
        """Return the data of the checkpoint's stage, with all that scripts have opened in the present one since."""
        return self._target.data.plan if self._is_other_stage else self._state.data.plan

    def _lines(self, code: ReasonCode, stage: StageLine | None, data_plan: DataPlan) -> list[Record]:
        return [*end_sessions(self._state.sessions, self._now_ns, code), self._reopened_line(code, stage, data_plan)]

    def _reopened_line(self, code: ReasonCode, stage: StageLine | None, data_plan: DataPlan) -> ReopenedLine:
        target = self._target
        state = self._state
        is_rollback = code == ReasonCode.ROLLED_BACK
        pairs = zip(target.fragments, self._committed.model(), strict=True)
        fragments = tuple(self._republished(saved, newest) for saved, newest in pairs)
        others = _other_checkpoints(self._committed, target, is_rollback=is_rollback)
        restored = replace(target, kind=CheckpointKind.TIMED, fragments=fragments)
        goes_back = is_rollback or code == ReasonCode.ALL_LOST or self._committed.merges_since(target) > 0
        catalog = self._catalog()
        numbers = {entry.number for entry in catalog}
        planned = tuple(source for source in data_plan.sources if source.number in numbers)
        return ReopenedLine(
            now_ns=self._now_ns,
            slot=state.reached,
            checkpoint=target.slot if goes_back else None,
            sources=tuple(saved.version for saved in target.fragments),
            fragments=fragments,
            checkpoints=(*others, restored),
            progress=self._present_progress() if stage is None else stage.progress,
            epochs=target.epochs,
            ended_tokens=target.tokens,
            data=target.data._replace(catalog=catalog, plan=data_plan._replace(sources=planned)),
            rollbacks=state.rollbacks + 1 if is_rollback else state.rollbacks,
            stage=stage,
        )

    def _catalog(self) -> tuple[CatalogEntry, ...]:
        """Return the run's sources. A checkpoint of Atoll 0.10 has its own entries for data sets."""
        entries = (*self._state.data.catalog, *self._target.data.catalog)
        return tuple({entry.number: self._without_undone_windows(entry) for entry in entries}.values())

    def _without_undone_windows(self, source: CatalogEntry) -> CatalogEntry:
        """Let the batches after the checkpoint change, because the owner may remove those that caused a spike."""
        free = [piece for stored in self._target.data.positions for piece in stored.free]
        unread = min((piece.unread_rows.start for piece in free if piece.source == source.number), default=0)
        return source._replace(windows=tuple((first, hashes) for first, hashes in source.windows if first < unread))

    def _republished(self, saved: FragmentVersion, newest: FragmentVersion) -> FragmentVersion:
        """Return saved values as the version that follows `newest`."""
        return saved._replace(version=Version(self._term, newest.version.n + 1), slot=newest.slot)

    def _present_progress(self) -> float:
        """Return the checkpoint's progress under the present plan."""
        if self._is_other_stage:
            return min(1.0, self.position.progress_under(self._state.plan))
        old_length = self._config.in_whole_slots(self._target.plan.length)
        present_length = self._config.in_whole_slots(self._state.plan.length)
        return old_length.rescaled(self._target.progress, present_length)


def _other_checkpoints(committed: Committed, target: Checkpoint, *, is_rollback: bool) -> Iterator[Checkpoint]:
    """Yield all checkpoints except the target, with the kinds that they have after the return to it."""
    ancestors = committed.ancestors()
    names = [checkpoint.name for checkpoint in ancestors]
    before_target = names[: names.index(target.name)] if target.name in names else []
    new_undo = _new_undo_name(ancestors, target) if is_rollback else None
    for checkpoint in committed.checkpoints:
        if checkpoint.name == target.name:
            continue
        stays_undo = checkpoint.kind == CheckpointKind.UNDO and new_undo is None
        # A recovery cannot use a checkpoint from the end of a run, because its updates are in fp32.
        has_final_updates = any(fragment.exact for fragment in checkpoint.fragments)
        if checkpoint.name == new_undo or stays_undo:
            kind = CheckpointKind.UNDO
        elif checkpoint.name in before_target and not has_final_updates:
            kind = CheckpointKind.TIMED
        else:
            kind = CheckpointKind.ABANDONED
        yield replace(checkpoint, kind=kind)


def _new_undo_name(ancestors: Sequence[Checkpoint], target: Checkpoint) -> str | None:
    """Return the name of the checkpoint that can undo this rollback, which is the newest one.

    Returns None if the newest checkpoint is the target of this rollback or an earlier one. The existing undo checkpoint
    then stays, so that after several rollbacks in a row, an undo returns to the state before the first rollback.
    """
    if not ancestors:
        return None
    newest = ancestors[-1]
    # Slot numbers never go back. After a rollback from slot 90 to 50, the restored checkpoint still has slot 50, but
    # its fragments have slots up to 90. In any other checkpoint, the two agree.
    was_restored = newest.slot != max(fragment.slot for fragment in newest.fragments)
    if newest.name == target.name or was_restored:
        return None
    return newest.name


def end_sessions(sessions: Iterable[KnownSession], now_ns: int, code: ReasonCode) -> Iterator[Record]:
    """Yield lines that end sessions, so that a learner that returns must drop its work and download the model."""
    reason = Reason(code)
    for known in sessions:
        if known.state != MemberState.ENDED:
            yield MemberLine(now_ns, known.session, known.state, MemberState.ENDED, reason)
        yield _end_line(now_ns, known, reason)


def _end_line(now_ns: int, known: KnownSession, reason: Reason) -> SessionEndLine:
    """Return the final token counts of a session. Its unmerged work is lost."""
    fragment_count = len(known.merged)
    return SessionEndLine(
        now_ns=now_ns,
        session=known.session,
        reason=reason,
        steps=known.computed.steps,
        tokens=known.computed.tokens,
        loss_sum=known.computed.loss_sum,
        merged=known.merged,
        overwritten=(0,) * fragment_count,
        lost=tuple(known.computed.tokens - merged for merged in known.merged),
        blocked_ns=(),
        step_ns=0,
        step_ns_max=0,
        gap_ns_max=0,
        budget_tokens=sum(known.merged) / max(1, fragment_count),
    )
