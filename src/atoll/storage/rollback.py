"""Returns a run to a checkpoint (R40), and extends a run that has no syncer (R38).

Like a repair (R12), both write a tape file in a term of their own, and publish old values as new versions. One line
commits the change, so a crash leaves the run as it was or as it should be. The caller must have checked that no syncer
is running.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from atoll.common.atomic_files import link_or_copy, sync_directory
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.messages import Version
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.ticket import TICKET_FILE, is_over
from atoll.storage.checkpoints import (
    UNDO,
    Checkpoint,
    Saved,
    checkpoint_of,
    draft,
    keep,
    published_values,
    read_checkpoints,
)
from atoll.storage.records import (
    KnownSession,
    MemberLine,
    Record,
    ReopenedLine,
    RestoredLine,
    RunState,
    SessionEndLine,
    SettingsLine,
    StagedFile,
)
from atoll.storage.repair import update_hash_of
from atoll.storage.run_directory import KEY_FILE, open_rundir
from atoll.storage.staged_files import remove_older
from atoll.storage.staged_fragments import StagedFragments, export_staged
from atoll.storage.tape import Tape, past_of
from atoll.tensors.layout import Layout


class IdleRun:
    """A run without a syncer. Each object makes one change.

    Args:
        run_dir: Directory of the run.
        config: The settings with which it began.
        layout: Its layout.
    """

    def __init__(self, run_dir: Path, config: RunConfig, layout: Layout) -> None:
        self._config, self._layout = config, layout
        self._dir = open_rundir(run_dir, config.run_id)
        self._past = past_of(self._dir.tape, config.norm_steps_max)
        self._rows, self._standing = self._past.standing.committed.rows(), self._past.standing.record()
        self._now = checkpoint_of(config, (self._rows, self._standing))

    def roll_back(self, target: Saved) -> float:
        """Return the run to a checkpoint, keep its present state as the undo checkpoint, and write model/.

        Returns:
            The progress from which the run continues.

        Raises:
            RunError: The checkpoint is damaged. Nothing has changed then.
        """
        hashes = self._update_hashes(target.folder, target.checkpoint)
        term = self._dir.take_term()
        staged = [
            self._stage(target.folder, row.fragment, row.staged, term.number) for row in target.checkpoint.fragments
        ]
        line = self._reopened(target.checkpoint, term.number, staged, hashes)
        self._save_undo()
        self._write(
            term.number, term.holder, [*end_sessions(self._standing, line.now_ns, ReasonCode.ROLLED_BACK), line]
        )
        for fragment, files in enumerate(staged):  # a later repair must not fall back to older files
            for file in files:
                remove_older((self._dir.staged / file.name).parent, fragment, term.number)
        export_staged(self._dir)
        return line.progress

    def extend(self, length: Length) -> float:
        """Give the run a greater length, rounded to whole slots, and reopen it if it has reached its end.

        Returns:
            The progress toward the new length.

        Raises:
            RunError: The model's files are damaged.
        """
        term, lines = self._dir.take_term(), list[Record]()
        if self._standing.last >= 0 or self._standing.phase == "over":
            hashes, staged = self._update_hashes(self._dir.staged, self._now), [row.staged for row in self._rows]
            lines = [*end_sessions(self._standing, self._past.last_ns, ReasonCode.RUN_OVER)]
            lines.append(self._reopened(self._now, term.number, staged, hashes))
        progress = self._now.length.rescaled(self._now.progress, length)
        changes = tuple((unit, value) for unit, value in length._asdict().items() if value)
        lines.append(SettingsLine(self._past.last_ns, self._standing.reached + 1, changes, "", progress=progress))
        self._write(term.number, term.holder, lines)
        return progress

    def _update_hashes(self, folder: Path, checkpoint: Checkpoint) -> list[str]:
        """Check the files of a checkpoint, and return the hash of each fragment's update."""
        files = StagedFragments(folder, self._layout, self._config.shards)
        return [
            update_hash_of(published_values(files, row), self._layout.fragments[row.fragment], self._config.payload)
            for row in checkpoint.fragments
        ]

    def _stage(self, folder: Path, fragment: int, files: tuple[StagedFile, ...], term: int) -> tuple[StagedFile, ...]:
        """Link a fragment's files into staged/, under names of a term in which no syncer writes."""
        staged = []
        for file in files:
            name = Path(file.name).with_name(f"{fragment:04d}-{term}a.safetensors")
            link_or_copy(folder / file.name, self._dir.staged / name)
            sync_directory((self._dir.staged / name).parent)
            staged.append(file._replace(name=str(name)))
        return tuple(staged)

    def _save_undo(self) -> None:
        """Keep the present state, unless nothing was merged since the last rollback: its undo is worth more."""
        if all(each.checkpoint.slot != self._now.slot for each in read_checkpoints(self._dir.path, UNDO)):
            with draft(self._dir.path, UNDO, self._config, lambda: (self._rows, self._standing)) as saved:
                keep(saved)

    def _reopened(
        self, source: Checkpoint, term: int, staged: list[tuple[StagedFile, ...]], hashes: list[str]
    ) -> ReopenedLine:
        now_ns = self._past.last_ns
        fragments = tuple(
            RestoredLine(now_ns, row.fragment, Version(term, row.version.n + 1), old.version, files, update_hash)
            for row, old, files, update_hash in zip(self._rows, source.fragments, staged, hashes, strict=True)
        )
        progress = source.length.rescaled(source.progress, self._now.length)
        slot = None if source is self._now else source.slot
        return ReopenedLine(
            now_ns, self._standing.reached, slot, fragments, progress, source.epochs, source.tokens, source.data
        )

    def _write(self, term: int, holder: str, lines: list[Record]) -> None:
        if is_over(str(self._dir.path)):  # the run's token is gone, so the next syncer creates new credentials
            (self._dir.path / KEY_FILE).unlink(missing_ok=True)
            (self._dir.path / TICKET_FILE).unlink()
        with closing(Tape(self._dir.tape, term, holder, self._past)) as tape:
            for line in lines:
                tape.append(line, sync=isinstance(line, ReopenedLine))


def end_sessions(standing: RunState, now_ns: int, code: ReasonCode) -> Iterator[Record]:
    """End all sessions, so that a learner that returns must drop its work and download the model (R28)."""
    for each in standing.sessions:
        if each.state != "ended":
            yield MemberLine(now_ns, each.session, each.state, "ended", Reason(code))
        yield _end_line(now_ns, each, Reason(code))


def _end_line(now_ns: int, known: KnownSession, reason: Reason) -> SessionEndLine:
    """Return the final token counts of a session. Its unmerged work is lost."""
    merged = known.merged
    lost = tuple(known.computed.tokens - tokens for tokens in merged)
    overwritten, budget_tokens = (0,) * len(merged), sum(merged) / max(1, len(merged))
    return SessionEndLine(
        now_ns, known.session, reason, *known.computed, merged, overwritten, lost, (), 0, 0, 0, budget_tokens
    )
