"""Continues a run after its disk has lost files.

Runs before a syncer starts, as a term of its own. It writes a new tape file that counts only the readable part of
earlier ones, and one line for each fragment that falls back to an older version. Damaged files stay where they are.
Momentum comes from the staged file of the version that is used. Learners are asked for their values only if a fragment
has no intact version left (syncer/machine/seeding.py).
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import numpy as np

from atoll.errors import FROM_LEARNERS, RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.storage.records import CommittedFragment, NoticeLine, RestoredLine
from atoll.storage.run_directory import open_rundir, read_layout, read_settings
from atoll.storage.staged_fragments import Candidate, StagedFragments
from atoll.storage.tape import Tape, past_of
from atoll.tensors.codec import encode_fragment
from atoll.tensors.hashing import payload_identity
from atoll.tensors.layout import Fragment, Layout
from atoll.tensors.ranges import Grid


def repair_run(run_dir: Path) -> tuple[str, ...]:
    """Make a run readable again and describe what was lost; empty if everything is intact.

    The caller must have checked that no syncer is running. Raises RunError if a fragment has no intact version left, or
    if no tape file is intact.
    """
    settings, layout = read_settings(run_dir), read_layout(run_dir)
    if layout is None:
        return ()
    config = RunConfig.from_dict(settings)
    rundir = open_rundir(run_dir, config.run_id)
    past = past_of(rundir.tape, config.norm_steps_max, allow_data_loss=True)
    rows = past.standing.committed.rows()
    files = StagedFragments(rundir.staged, layout, config.shards)
    reused = any(files.is_reused(row) for row in rows)
    found = [(row, _replacement_of(files, row, cut=reused or bool(past.damage))) for row in rows]
    lost = [_LostCommit(row, replacement) for row, replacement in found if replacement is not None]
    notices = [each.text() for each in lost]
    if past.damage:
        notices.insert(0, f"the tape is damaged: everything after line {past.lines} is lost ({past.damage})")
    elif reused:
        notices.insert(0, f"the tape lost its lines after line {past.lines}: the run has files that are newer")
    if notices:
        term = rundir.take_term()
        with closing(Tape(rundir.tape, term.number, term.holder, past)) as tape:
            for text in notices:  # these lines use the run's own clock, which may come from another machine
                tape.append(NoticeLine(past.last_ns, text))
            for each in lost:
                tape.append(each.line(past.last_ns, term.number, files, layout, config.payload))
    return tuple(notices)


class _LostCommit(NamedTuple):
    """A fragment whose newest commit is damaged or missing, and the version that replaces it."""

    row: CommittedFragment
    replacement: Candidate

    def text(self) -> str:
        """Describe the loss in one line."""
        found, newest = f"fragment {self.row.fragment} continues from slot {self.replacement.slot}", self.row.slot
        if self.replacement.slot > newest:
            return f"{found}, according to its file: the tape ends at slot {newest}"
        return f"{found}: the file of slot {newest} is damaged or missing"

    def line(self, now_ns: int, term: int, files: StagedFragments, layout: Layout, payload: str) -> RestoredLine:
        """Return the line that commits the replacement, under a version above all earlier ones."""
        kind = "fp32" if self.row.exact else payload
        where = self.row.fragment, self.replacement.staged
        theta = files.read(*where, "theta") if self.row.exact else files.published(*where)
        if isinstance(theta, str):
            raise RunError(f"{theta}: it was intact when last read; the disk loses data: copy the run to another")
        version = Version(term, max(self.row.version.n, self.replacement.version.n) + 1)
        update_hash = update_hash_of(theta, layout.fragments[self.row.fragment], kind)
        return RestoredLine(
            now_ns, self.row.fragment, version, self.replacement.version, self.replacement.staged, update_hash
        )


def update_hash_of(values: np.ndarray, fragment: Fragment, payload: str) -> str:
    """Return the hash of the update that publishes these values."""
    return payload_identity(encode_fragment(values, fragment, payload).data, Grid(fragment, payload).cuts)


def _replacement_of(files: StagedFragments, row: CommittedFragment, *, cut: bool) -> Candidate | None:
    """Return the newest intact version of a fragment, or None if it is the one that the tape names.

    cut: the tape has lost lines, so a newer file without a line may have been committed.
    """
    if not cut and files.fault(row.fragment, row.staged) is None:
        return None
    candidates, reasons = files.candidates(row.fragment)
    for found in candidates:
        committed = cut or found.version < row.version
        fault = files.fault(row.fragment, found.staged) if committed else "it was never committed"
        if fault is None:
            return None if found.staged == row.staged else found
        reasons.append(fault)
    raise RunError(
        f"fragment {row.fragment} has no intact version left in {files.folder} ({'; '.join(reasons) or 'no file'}); "
        f"continue from the learners that still train ({FROM_LEARNERS}), or from a copy made by `atoll backup`"
    )
