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
    ABANDONED,
    TIMED,
    UNDO,
    Checkpoint,
    KnownSession,
    MemberLine,
    Record,
    ReopenedLine,
    RunState,
    SessionEndLine,
    StopLine,
)
from atoll.storage.tape.run_snapshot import RunSnapshot


def reopening_lines(
    snapshot: RunSnapshot, target: Checkpoint, length: Length, term: int, now_ns: int, code: ReasonCode
) -> list[Record]:
    """Return the lines that end all sessions and continue the run from `target`.

    Args:
        snapshot: The state at the end of the tape.
        target: A checkpoint without updates in fp32: its hashes must be those of the run's payload format.
        length: The present length of the run.
        term: The term of the writer.
        now_ns: Time on the run's clock.
        code: Why the sessions end: ROLLED_BACK by an operator, ALL_LOST if nobody holds a newer model, or RUN_OVER.
    """
    standing = snapshot.record()
    committed = snapshot.committed
    fragments = tuple(
        then._replace(version=Version(term, now.version.n + 1), slot=now.slot)
        for now, then in zip(committed.model(), target.fragments, strict=True)
    )
    others = _others(committed, target, undo=code == ReasonCode.ROLLED_BACK)
    line = ReopenedLine(
        now_ns,
        standing.reached,
        None if code == ReasonCode.RUN_OVER else target.slot,
        tuple(each.version for each in target.fragments),
        fragments,
        (*others, replace(target, kind=TIMED, fragments=fragments)),
        target.length.rescaled(target.progress, length),
        target.epochs,
        target.tokens,
        target.data._replace(catalog=standing.data.catalog),
        standing.rollbacks + (code == ReasonCode.ROLLED_BACK),
    )
    stays_stopped = code == ReasonCode.ALL_LOST and standing.last >= 0 and standing.progress < 1
    stop = [StopLine(now_ns, standing.reached)] if stays_stopped else []
    return [*end_sessions(standing, now_ns, code), line, *stop]


def _others(committed: Committed, target: Checkpoint, *, undo: bool) -> Iterator[Checkpoint]:
    """Yield the other checkpoints with their new kinds. undo: mark the current state as the UNDO checkpoint."""
    ancestors = [each.name for each in committed.ancestors()]
    earlier = ancestors[: ancestors.index(target.name)] if target.name in ancestors else []
    present = _present(committed.ancestors(), target) if undo else ""
    for each in committed.checkpoints:
        if each.name == present or (each.kind == UNDO and not present and each.name != target.name):
            yield replace(each, kind=UNDO)
        elif each.name != target.name:
            leads_there = each.name in earlier and not any(row.exact for row in each.fragments)
            yield replace(each, kind=TIMED if leads_there else ABANDONED)


def _present(ancestors: Sequence[Checkpoint], target: Checkpoint) -> str:
    """Return the name of the newest checkpoint, or "" if it is a rollback's target, so that the older undo is kept."""
    for newest in ancestors[-1:]:
        if newest.name != target.name and newest.slot == max(row.slot for row in newest.fragments):
            return newest.name
    return ""


def end_sessions(standing: RunState, now_ns: int, code: ReasonCode) -> Iterator[Record]:
    """End all sessions, so that a learner that returns must drop its work and download the model."""
    for each in standing.sessions:
        if each.state != "ended":
            yield MemberLine(now_ns, each.session, each.state, "ended", Reason(code))
        yield _end_line(now_ns, each, Reason(code))


def _end_line(now_ns: int, known: KnownSession, reason: Reason) -> SessionEndLine:
    """Return the final token counts of a session. Its unmerged work is lost."""
    merged = known.merged
    lost = tuple(known.computed.tokens - tokens for tokens in merged)
    overwritten = (0,) * len(merged)
    budget_tokens = sum(merged) / max(1, len(merged))
    return SessionEndLine(
        now_ns, known.session, reason, *known.computed, merged, overwritten, lost, (), 0, 0, 0, budget_tokens
    )
