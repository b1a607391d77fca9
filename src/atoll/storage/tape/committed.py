"""The committed versions of every fragment, and the checkpoints, according to the tape.

The head of each tape file repeats them, so that nobody has to read earlier files.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from atoll.protocol.messages import SessionId
from atoll.storage.tape.records import (
    ABANDONED,
    TIMED,
    VERSION_HISTORY,
    Checkpoint,
    CheckpointLine,
    CommittedFragment,
    FragmentVersion,
    HeadLine,
    MergedWork,
    Record,
    RecoveredLine,
    ReopenedLine,
    SeedLine,
    SessionEndLine,
    SlotLine,
)


class Committed:
    """Tracks the commits; `feed` it the records in tape order. It has no fragments before version 0."""

    def __init__(self, rows: Iterable[CommittedFragment] = (), checkpoints: Iterable[Checkpoint] = ()) -> None:
        self._begin(rows, checkpoints)

    def _begin(self, rows: Iterable[CommittedFragment], checkpoints: Iterable[Checkpoint]) -> None:
        rows = tuple(rows)
        self._versions = [deque(row.versions, maxlen=VERSION_HISTORY) for row in rows]
        self._merged = [{work.session: work for work in row.merged} for row in rows]
        self.checkpoints = tuple(checkpoints)
        """In the order of their commits."""

    def feed(self, record: Record) -> None:
        """Process one record; most kinds change nothing."""
        match record:
            case SlotLine() if record.merged and self._versions:
                self._on_merge(record)
            case SessionEndLine():
                for merged in self._merged:
                    merged.pop(record.session, None)
            case CheckpointLine():
                kept = [each for each in self.checkpoints if each.name not in record.removed]
                self.checkpoints = (*kept, *filter(None, [record.checkpoint]))
            case RecoveredLine() if record.undone_merges:
                self._on_undone(record)
            case SeedLine():
                self._begin((CommittedFragment((each,)) for each in record.checkpoint.fragments), [record.checkpoint])
            case ReopenedLine():
                self._begin((CommittedFragment((each,)) for each in record.fragments), record.checkpoints)
            case HeadLine():
                self._begin(record.committed, record.checkpoints)

    def _on_merge(self, line: SlotLine) -> None:
        before = self.newest(line.fragment)
        merges = before.merges + 1
        tokens = before.tokens + sum(each.c_tokens for each in line.merged)
        self._versions[line.fragment].append(
            FragmentVersion(line.version, line.slot, line.update_hash, line.exact, merges, tokens)
        )
        for each in line.merged:
            work = MergedWork(each.id.session, each.id.seq, line.slot, each.c_tokens, line.version, merges)
            self._merged[line.fragment][work.session] = work

    def _on_undone(self, line: RecoveredLine) -> None:
        fragment = line.fragment
        merges = line.continues.merges
        kept = [each for each in self._versions[fragment] if each.merges <= merges]
        self._versions[fragment] = deque([*kept, line.continues], maxlen=VERSION_HISTORY)
        returned = {outcome.id.session for outcome in line.returned}
        self._merged[fragment] = {
            session: work._replace(merges=min(work.merges, merges))
            for session, work in self._merged[fragment].items()
            if session not in returned
        }
        self.checkpoints = tuple(
            replace(each, kind=ABANDONED) if each.kind == TIMED and each.fragments[fragment].merges > merges else each
            for each in self.checkpoints
        )

    def newest(self, fragment: int) -> FragmentVersion:
        """Return the newest version of a fragment."""
        return self._versions[fragment][-1]

    def model(self) -> tuple[FragmentVersion, ...]:
        """Return the newest version of every fragment; empty before version 0."""
        return tuple(versions[-1] for versions in self._versions)

    def history(self, fragment: int) -> Sequence[FragmentVersion]:
        """Return the newest version of a fragment and those that lead to it, oldest first."""
        return self._versions[fragment]

    def merged(self, fragment: int) -> Mapping[SessionId, MergedWork]:
        """Return the newest merged contribution of each open session to a fragment."""
        return self._merged[fragment]

    def ancestors(self) -> list[Checkpoint]:
        """Return the checkpoints that lead to the newest versions, oldest first."""
        return [each for each in self.checkpoints if each.kind == TIMED]

    def restored(self) -> Checkpoint | None:
        """Return the checkpoint to which the run last went back. Its rows have the slots of the discarded model."""
        for checkpoint in reversed(self.ancestors()):
            if checkpoint.slot < max(row.slot for row in checkpoint.fragments):
                return checkpoint
        return None

    def merges_since(self, checkpoint: Checkpoint) -> int:
        """Return the number of merges that one of the `ancestors` lacks."""
        return sum(now.merges - then.merges for now, then in zip(self.model(), checkpoint.fragments, strict=True))

    def rows(self) -> tuple[CommittedFragment, ...]:
        """Return the commits of all fragments, for the head of a tape file."""
        return tuple(
            CommittedFragment(tuple(versions), tuple(sorted(merged.values())))
            for versions, merged in zip(self._versions, self._merged, strict=True)
        )
