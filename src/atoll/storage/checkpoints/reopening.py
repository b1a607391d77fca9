"""The tape lines that return a run to a checkpoint (R40), or reopen it after its end (R38).

Old values are published as new versions, because version numbers may only grow. A single line commits the change, so a
crash cannot leave it half done.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from atoll.protocol.config import Length
from atoll.protocol.messages import Version
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.committed import Committed
from atoll.storage.tape.records import (
    NO_LAST_SLOT,
    Checkpoint,
    CheckpointKind,
    KnownSession,
    MemberLine,
    Record,
    ReopenedLine,
    RunState,
    SessionEndLine,
    StopLine,
)
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.storage.tape.states import MemberState


def reopening_lines(
    snapshot: RunSnapshot, target: Checkpoint, length: Length, term: int, now_ns: int, code: ReasonCode
) -> list[Record]:
    """Return the lines that end all sessions and continue the run from `target`.

    Args:
        snapshot: The state at the end of the tape.
        target: The checkpoint, as `CheckpointReader.for_training` returns it.
        length: The present length of the run.
        term: The term of the writer.
        now_ns: Time on the run's clock.
        code: Why the sessions end: ROLLED_BACK by an operator, ALL_LOST if nobody holds a newer model, or RUN_OVER.
    """
    state = snapshot.run_state()
    is_rollback = code == ReasonCode.ROLLED_BACK
    fragments = tuple(
        saved._replace(version=Version(term, newest.version.n + 1), slot=newest.slot)
        for newest, saved in zip(snapshot.committed.model(), target.fragments, strict=True)
    )
    others = _other_checkpoints(snapshot.committed, target, is_rollback=is_rollback)
    restored = replace(target, kind=CheckpointKind.TIMED, fragments=fragments)
    reopened = ReopenedLine(
        now_ns=now_ns,
        slot=state.reached,
        checkpoint=None if code == ReasonCode.RUN_OVER else target.slot,
        sources=tuple(saved.version for saved in target.fragments),
        fragments=fragments,
        checkpoints=(*others, restored),
        progress=target.length.rescaled(target.progress, length),
        epochs=target.epochs,
        ended_tokens=target.tokens,
        data=target.data._replace(catalog=state.data.catalog),
        rollbacks=state.rollbacks + 1 if is_rollback else state.rollbacks,
    )
    lines = [*end_sessions(state, now_ns, code), reopened]
    # An automatic return to a checkpoint must not revive a run that was stopped early.
    was_stopped_early = state.last != NO_LAST_SLOT and state.progress < 1
    if code == ReasonCode.ALL_LOST and was_stopped_early:
        lines.append(StopLine(now_ns, state.reached))
    return lines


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


def end_sessions(state: RunState, now_ns: int, code: ReasonCode) -> Iterator[Record]:
    """Yield lines that end all sessions, so that a learner that returns must drop its work and download the model."""
    reason = Reason(code)
    for known in state.sessions:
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
