"""Reads a fragment from the staged files of one shard or of several."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from atoll.errors import RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.storage.final_model import FinalFragment, export_model
from atoll.storage.records import CommittedFragment, StagedFile
from atoll.storage.run_directory import RunDir, read_layout, read_settings
from atoll.storage.staged_files import SHADOW, labels_of, open_staged, read_staged
from atoll.storage.tape import past_of
from atoll.tensors.hashing import payload_identity
from atoll.tensors.kernels_numpy import widened
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import Grid, Part
from atoll.tensors.shard_parts import pieces_of


class Candidate(NamedTuple):
    """A version of a fragment for which every shard has a file."""

    version: Version
    slot: int
    staged: tuple[StagedFile, ...]


class StagedFragments:
    """Reads the staged files of one run. folder: `staged/` in the run's directory."""

    def __init__(self, folder: Path, layout: Layout, shards: int) -> None:
        self.folder = folder
        self._layout = layout
        self._single = shards == 1
        self._pieces = pieces_of(layout, shards)

    def read(self, fragment: int, staged: Sequence[StagedFile], tensor: str) -> np.ndarray | str:
        """Return one tensor of a whole fragment as flat fp32, checked against the tape line, or an error text.

        Raises RunError if a file has another layout.
        """
        found = []
        for file, part in zip(staged, self._parts(fragment, staged), strict=True):
            values = read_staged(self.folder, file, tensor, Grid(part, "fp32"))
            if isinstance(values, str):
                return values
            found.append((part, _widened(values, part) if tensor == SHADOW else values))
        return self._joined(fragment, found)

    def published(self, fragment: int, staged: Sequence[StagedFile]) -> np.ndarray | str:
        """Like `read`, for the values that learners hold after rounding them to the payload format."""
        return self.read(fragment, staged, SHADOW if any(SHADOW in file.hashes for file in staged) else "theta")

    def _parts(self, fragment: int, staged: Sequence[StagedFile]) -> list[Part]:
        pieces = self._pieces[fragment]
        if len(pieces) != len(staged):
            raise RunError(
                f"the tape names {len(staged)} files of fragment {fragment}, but run.toml implies {len(pieces)}; "
                f"restore the original {self.folder.parent / 'run.toml'}"
            )
        return [part for _, part in pieces]

    def _joined(self, fragment: int, found: Sequence[tuple[Part, np.ndarray]]) -> np.ndarray:
        if len(found) == 1:
            return found[0][1]
        whole = np.empty(self._layout.fragments[fragment].size, dtype=np.float32)
        for part, values in found:
            at = 0
            for start, stop in part.values:
                whole[start:stop] = values[at : at + stop - start]
                at += stop - start
        return whole

    def fault(self, fragment: int, staged: Sequence[StagedFile]) -> str | None:
        """Check all tensors against the tape line; return an error text, or None if they match."""
        try:
            for file, part in zip(staged, self._parts(fragment, staged), strict=True):
                open_staged(self.folder, file, Grid(part, "fp32"))
        except RunError as error:
            return error.damage
        return None

    def is_reused(self, row: CommittedFragment) -> bool:
        """Whether the files are newer than their line: the tape lost a later line, though it looks intact."""
        named = [file.name for file in row.staged]
        found, _ = self.candidates(row.fragment)
        return any(each.version > row.version and [file.name for file in each.staged] == named for each in found)

    def candidates(self, fragment: int) -> tuple[list[Candidate], list[str]]:
        """Return the versions that the files themselves claim, newest first, and error texts for unreadable files.

        For a tape that has lost lines.
        """
        rows: list[dict[Version, tuple[int, StagedFile]]] = []
        reasons = []
        for shard, _ in self._pieces[fragment]:
            prefix, row = "" if self._single else f"{shard}/", dict[Version, tuple[int, StagedFile]]()
            for label, path in labels_of(self.folder / prefix, fragment):
                if isinstance(label, str):
                    reasons.append(label)
                else:
                    row[label.version] = label.slot, StagedFile(prefix + path.name, label.hashes)
            rows.append(row)
        common = set(rows[0]).intersection(*rows)
        found = [
            Candidate(version, rows[0][version][0], tuple(row[version][1] for row in rows))
            for version in sorted(common, reverse=True)
        ]
        return found, reasons


def _widened(shadow: np.ndarray, part: Part) -> np.ndarray:
    cut = part.parameters.payload_bytes("bf16")
    return np.concatenate((widened(shadow[:cut].view(np.uint16)), shadow[cut:].copy().view(np.float32)))


def export_staged(rundir: RunDir) -> str | None:
    """Write model/ from the files that the tape names and return its path; None before version 0.

    Raises RunError if a file is missing or damaged.
    """
    config, layout = RunConfig.from_dict(read_settings(rundir.path)), read_layout(rundir.path)
    rows = past_of(rundir.tape, config.norm_steps_max).standing.committed.rows()
    if layout is None or not rows:
        return None
    files = StagedFragments(rundir.staged, layout, config.shards)

    def finals() -> Iterator[FinalFragment]:
        for row, fragment in zip(rows, layout.fragments, strict=True):
            theta = files.read(row.fragment, row.staged, "theta")
            if isinstance(theta, str):
                raise RunError(f"the model cannot be written: {theta}")
            yield FinalFragment(row.version, theta, payload_identity(theta.data.cast("B"), Grid(fragment, "fp32").cuts))

    return str(export_model(rundir.model, config.run_id, layout, finals()))
