"""Merges contributions and takes the outer optimizer step, range by range.

A merge begins when all its contributions are complete and checked. The RDA rule needs the norm of a tensor's merged
direction before it can scale any of its values. The file is staged after all ranges are written. `tensors/kernels.py`
and `tensors/flatten.py` do the arithmetic, and the number of threads changes no bit (R17).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import accumulate
from operator import mul
from pathlib import Path
from typing import NamedTuple

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.protocol.quantized import encode_range
from atoll.storage.records import StagedFile
from atoll.storage.staged_files import Staging, open_staged, remove_older
from atoll.syncer.machine.events import Merge, MergeDone, OuterRates, Publish, SeedStaged
from atoll.syncer.shard.arrivals import norm, values_of
from atoll.syncer.shard.versions import NOTHING, CommittedVersion, TemporaryFile, Update
from atoll.tensors import kernels, kernels_numpy
from atoll.tensors.bits import PLAIN
from atoll.tensors.flatten import flatten_values
from atoll.tensors.hashing import digest, digest_text, identity
from atoll.tensors.layout import Layout
from atoll.tensors.merge_rules import MERGE_RULES
from atoll.tensors.merge_weights import normalised
from atoll.tensors.ranges import RANGE_VALUES, Grid, Range, Segment, grids


class Sent(NamedTuple):
    """One contribution of a merge."""

    payload: np.ndarray
    """The bytes as received."""
    norms: tuple[float, ...]
    """Norm of each parameter, computed when the bytes arrived."""
    weight: float
    shrink: float = 1.0
    """Factor of its delta (R42)."""


class Mix(NamedTuple):
    """Coefficients of the merge of one tensor: scale * sum_l coefficient_l * Delta_l. Empty ones give zero."""

    coefficients: tuple[float, ...]
    scale: float
    gain: float = 1.0
    """Further factor of an average, which shrinks with the number of learners."""


class _Values(NamedTuple):
    """A range of a new version, in memory that the thread reuses."""

    theta: np.ndarray
    momentum: np.ndarray
    update: np.ndarray
    finite: bool = True
    figures: np.ndarray | None = None
    """Statistics of the outer step (tensors/kernels_numpy.py: Stepped)."""
    code: bytes = b""
    """The quantized difference that leads to `update` (R19)."""


class _Row(NamedTuple):
    """Digests of the three parts of a written range, and statistics for people."""

    theta: bytes
    momentum: bytes
    update: bytes
    finite: bool
    figures: np.ndarray | None
    code: bytes


class _Files(NamedTuple):
    """The files to which a new version of a fragment is written."""

    staging: Staging
    update: TemporaryFile

    def write(self, grid: Grid, index: int, made: _Values) -> _Row:
        """Write a range, from any thread. Raises OSError if the disk is full."""
        start = grid.ranges[index].start
        self.staging.write("theta", start, made.theta)
        self.staging.write("momentum", start, made.momentum)
        self.update.write(made.update, grid.cuts[index])
        if made.code:
            self.staging.write_shadow(made.update, grid.cuts[index])
        theta, momentum, update = (digest(each.data.cast("B")) for each in made[:3])
        return _Row(theta, momentum, update, made.finite, made.figures, made.code)


@dataclass(slots=True)
class _Made:
    """A version that is written but not committed yet."""

    version: Version
    slot: int
    staging: Staging
    digests: list[list[bytes]]
    """Digests of the ranges of parameters, momentum and, if there is one, the shadow."""
    update: Update
    suspect: bool = False
    """Whether a sync has failed. The data may then be lost even if the next sync succeeds."""
    staged: StagedFile | None = None
    tensors: tuple[np.ndarray, ...] = ()
    """Parameters and momentum, once they are staged."""


class _Scratch(threading.local):
    """Buffers for one range, per thread."""

    def __init__(self) -> None:
        self.delta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.theta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.momentum = np.empty(RANGE_VALUES, dtype=np.float32)
        self.update = np.empty(RANGE_VALUES, dtype=np.float32)


class Merger:
    """Parameters and momentum of one run. Methods may run in any thread, but one at a time per fragment.

    folder: holds the staged files. hash_text: turns the digests of an update's ranges into its hash for the state
    machine.
    """

    def __init__(
        self,
        config: RunConfig,
        layout: Layout,
        folder: Path,
        pool: ThreadPool,
        hash_text: Callable[[bytes], str] = digest_text,
    ) -> None:
        self._config = config
        self._hash_text = hash_text
        self._layout = layout
        self._folder = folder
        self._pool = pool
        self._scratch = _Scratch()
        self.grids = grids(layout.fragments, config.payload)
        self._exact_grids = grids(layout.fragments, "fp32")
        self.states: dict[int, CommittedVersion] = {}
        """Committed versions by fragment."""
        self._made: dict[int, _Made] = {}
        self._restoring = [threading.Lock() for _ in self.grids]

    # ------------------------------------------------------------ version 0

    def seed(self, fragment: int, version: Version, file: str, values: np.ndarray, kind: str) -> bool:
        """Write a fragment of version 0; return whether it is finite in the payload format.

        kind: the format of `values`.
        """
        grid, source = self.grids[fragment], Grid(self._layout.fragments[fragment], kind)
        payload = values.view(np.uint8)

        def fill(index: int) -> _Values:
            made = self._empty(grid.ranges[index])
            made.theta[:] = kernels_numpy.widened(values_of(payload, source, index, kind))
            made.momentum[:] = 0.0
            made.update[:] = kernels_numpy.narrowed(made.theta, made.update.dtype)
            return made._replace(finite=bool(np.isfinite(kernels_numpy.widened(made.update)).all()))

        rows, _ = self._write(fragment, version, 0, file, fill)
        return all(row.finite for row in rows)

    # ------------------------------------------------------------ merging

    def merge(self, action: Merge, sent: Sequence[Sent], kept: np.ndarray | None = None) -> MergeDone:
        """Merge, take the outer step, and write the result to the action's file without syncing it.

        Buffers are averaged with the same weights, without an outer step (R29). Raises OSError if the disk is full.
        kept: receives the merged delta of the parameters, for an audit.
        """
        state, grid, kind = self.states[action.fragment], self.grids[action.fragment], self._config.payload
        assert state.version == action.base, f"fragment {action.fragment} is at {state.version}, not {action.base}"
        shares = normalised([each.weight for each in sent])
        mixes = self._mixes(action.fragment, sent, shares, action.rates)

        def step(index: int) -> _Values:
            found = grid.ranges[index]
            payloads = [values_of(each.payload, grid, index, kind) for each in sent]
            if found.trained:
                delta = self._delta(action.fragment, found, payloads, mixes)
                if kept is not None:
                    kept[found.start : found.stop] = delta
                made = self._step(found, state, delta, action.rates)
            else:
                made = self._mean(found, payloads, shares)
            if action.bits != PLAIN:
                return _quantized(made, state.update.data[grid.bytes_of(index)], found, action.bits)
            return made._replace(update=made.theta) if action.exact else made

        rows, update = self._write(
            action.fragment,
            action.version,
            action.slot,
            action.file,
            step,
            exact=action.exact,
            quantized=action.bits != PLAIN,
        )
        update_hash = self._hash_text(update.digests)
        if not all(row.finite for row in rows):
            return MergeDone(action.slot, False, update_hash, len(update.data), 0.0)
        coded_bytes = min(sum(len(row.code) for row in rows), len(update.data))
        done = MergeDone(action.slot, True, update_hash, len(update.data), 0.0, coded_bytes=coded_bytes)
        return _figures(done, rows)

    def _mixes(self, fragment: int, sent: Sequence[Sent], shares: Sequence[float], rates: OuterRates) -> list[Mix]:
        """Apply the merge rule to every parameter of the fragment (docs/internals/numerics.md, section 6)."""
        tensors = self._layout.fragments[fragment].parameters.tensors
        norms = [tuple(each.norms[index] * each.shrink for each in sent) for index in range(len(tensors))]
        rules = [MERGE_RULES["average" if tensor.averaged else self._config.merge] for tensor in tensors]
        shrinks = [each.shrink for each in sent]
        factors = [
            tuple(map(mul, rule.coefficients(shares, own), shrinks)) for rule, own in zip(rules, norms, strict=True)
        ]
        scaled = {index: factors[index] for index, rule in enumerate(rules) if rule.scale is not None}
        lengths = self._lengths(fragment, sent, scaled)
        gain = rates.embedding_gain if MERGE_RULES[self._config.merge].scale else 1.0
        mixes = []
        for index, rule in enumerate(rules):
            if rule.scale is None:
                mixes.append(Mix(factors[index], rates.scale, gain))
            elif lengths[index] < kernels_numpy.CANCELLED_BELOW:
                mixes.append(Mix((), 0.0))
            else:
                mixes.append(Mix(factors[index], rule.scale(shares, norms[index], lengths[index]) * rates.scale))
        return mixes

    def _lengths(self, fragment: int, sent: Sequence[Sent], factors: dict[int, tuple[float, ...]]) -> dict[int, float]:
        """Return the norm of the weighted sum of each tensor in `factors`, which holds its coefficients."""
        grid, kind = self.grids[fragment], self._config.payload
        work = [
            i for i, each in enumerate(grid.ranges) if each.trained and any(s.tensor in factors for s in each.segments)
        ]

        def sum_range(index: int) -> list[tuple[int, list[float]]]:
            found = grid.ranges[index]
            payloads = [values_of(each.payload, grid, index, kind) for each in sent]
            wanted = [segment for segment in found.segments if segment.tensor in factors]
            return [
                (s.tensor, kernels.directions(_cut(payloads, found, s), factors[s.tensor]).tolist()) for s in wanted
            ]

        sums: dict[int, list[float]] = {index: [] for index in factors}
        for rows in self._pool.map(sum_range, work):
            for tensor, each in rows:
                sums[tensor] += each
        return {index: norm(each) for index, each in sums.items()}

    def _empty(self, found: Range) -> _Values:
        scratch, size = self._scratch, found.stop - found.start
        narrow = found.trained and self._config.payload == "bf16"
        update = scratch.update.view(np.uint16) if narrow else scratch.update
        return _Values(scratch.theta[:size], scratch.momentum[:size], update[:size])

    def _delta(self, fragment: int, found: Range, payloads: Sequence[np.ndarray], mixes: Sequence[Mix]) -> np.ndarray:
        """Return the merged delta for a range of parameters, in memory that the thread reuses."""
        config, offsets = self._config, self._layout.fragments[fragment].offsets()
        delta, flattens = self._scratch.delta[: found.stop - found.start], MERGE_RULES[config.merge].flattens
        for segment in found.segments:
            (tensor, start, _), mix = offsets[segment.tensor], mixes[segment.tensor]
            values, *inputs = _cut([delta, *payloads], found, segment)
            gain = _gain_needed(inputs, mix) if flattens and mix.gain > 1 else mix.gain
            kernels.delta(inputs, mix.coefficients, gain * mix.scale, values)
            if flattens:
                before = self.states[fragment].momentum[segment.start : segment.stop]
                flatten_values(values, before, tensor, segment.start - start, config.band_rows, config.flatten_power)
        return delta

    def _step(self, found: Range, state: CommittedVersion, delta: np.ndarray, rates: OuterRates) -> _Values:
        """Take the outer step for a range of parameters."""
        made, here = self._empty(found), slice(found.start, found.stop)
        old, new = (state.theta[here], state.momentum[here]), (made.theta, made.momentum, made.update)
        finite, figures = kernels.outer(delta, kernels_numpy.State(*old, *new, rates.lr, rates.momentum))
        return made._replace(finite=finite, figures=figures)

    def _mean(self, found: Range, payloads: Sequence[np.ndarray], shares: Sequence[float]) -> _Values:
        """Compute the average for a range of buffers."""
        made = self._empty(found)
        made.theta[:] = kernels_numpy.mean(payloads, shares)
        made.momentum[:] = 0.0
        made.update[:] = made.theta
        return made._replace(finite=bool(np.isfinite(made.theta).all()))

    # ------------------------------------------------------------ files

    def _write(
        self,
        fragment: int,
        version: Version,
        slot: int,
        file: str,
        make: Callable[[int], _Values],
        *,
        exact: bool = False,
        quantized: bool = False,
    ) -> tuple[list[_Row], Update]:
        """Write a new version range by range. exact: encode its update in fp32. quantized: stage it too."""
        self.drop(fragment)
        grid = (self._exact_grids if exact else self.grids)[fragment]
        staging = Staging(self._folder, file, self._layout.fragments[fragment].size, grid.cuts[-1] if quantized else 0)
        try:
            with closing(TemporaryFile(self._folder, grid.cuts[-1])) as unnamed:
                files = _Files(staging, unnamed)
                rows = self._pool.map(lambda index: files.write(grid, index, make(index)), range(len(grid)))
                digests = [row.update for row in rows]
                update = Update(unnamed.mapped(), identity(digests), b"".join(digests))
            if quantized and all(row.finite for row in rows):
                update = replace(update, chain=self.states[fragment].update.chain_with(self._spooled(rows)))
        except BaseException:
            staging.close()
            raise
        ours = [[row.theta for row in rows], [row.momentum for row in rows], *([digests] if quantized else [])]
        self._made[fragment] = _Made(version, slot, staging, ours, update)
        return rows, update

    def _spooled(self, rows: Sequence[_Row]) -> memoryview:
        """Move the codes of all ranges from memory to an unnamed file."""
        offsets = [0, *accumulate(len(row.code) for row in rows)]
        with closing(TemporaryFile(self._folder, offsets.pop())) as unnamed:
            for row, offset in zip(rows, offsets, strict=True):
                unnamed.write(np.frombuffer(row.code, dtype=np.uint8), offset)
            return unnamed.mapped()

    def stage(self, fragment: int) -> StagedFile:
        """Sync the files of a fragment. After an OSError, call this again or merge again."""
        made = self._made[fragment]
        if made.staged is not None:
            return made.staged
        try:
            if made.suspect:
                made.staging.write_again(self.grids[fragment].ranges, made.digests)
            staged = made.staging.finish(self._layout.fragments[fragment], made.version, made.slot, made.digests)
            made.tensors = made.staging.mapped()
        except OSError:
            made.suspect = True
            raise
        made.staged = staged
        made.staging.close()
        return staged

    def seed_staged(self, turn: int = 0) -> SeedStaged:
        """Sync version 0 of every fragment. After an OSError, call this again.

        Fragments that only other shards store have no file.
        """
        staged = tuple((self.stage(index),) if grid.ranges else () for index, grid in enumerate(self.grids))
        updates = [self._made[index].update if grid.ranges else NOTHING for index, grid in enumerate(self.grids)]
        hashes, sizes_bytes = [self._hash_text(each.digests) for each in updates], [len(each.data) for each in updates]
        return SeedStaged(staged, tuple(hashes), tuple(sizes_bytes), turn)

    def has_made(self, fragment: int, version: Version) -> bool:
        """Return whether this version was merged here and is not adopted yet."""
        made = self._made.get(fragment)
        return made is not None and made.version == version

    def made_theta(self, fragment: int) -> np.ndarray:
        """Return the parameters of the version that is staged but not committed."""
        return self._made[fragment].tensors[0]

    def adopt(self, fragment: int) -> CommittedVersion:
        """Make a version the base of the next merge, because its tape line is synced. It may now be served (R11)."""
        made = self._made.pop(fragment)
        assert made.staged is not None
        theta, momentum = made.tensors
        before = self.states.get(fragment)
        if before is not None and before.version.term < made.version.term:
            remove_older(self._folder, fragment, made.version.term)
        state = self.states[fragment] = CommittedVersion(made.version, made.staged, theta, momentum, made.update)
        return state

    def restore(self, action: Publish) -> CommittedVersion:
        """Load a version that was committed before the syncer's restart; return it at once if it is loaded already.

        Callable from any thread. Raises OSError or RunError.
        """
        with self._restoring[action.fragment]:
            return self.states.get(action.fragment) or self._restored(action)

    def _restored(self, action: Publish) -> CommittedVersion:
        fragment = action.fragment
        grid, fp32 = (self._exact_grids if action.exact else self.grids)[fragment], self._exact_grids[fragment]
        [staged] = action.staged
        theta, momentum, *shadow = open_staged(self._folder, staged, fp32)

        def encode(index: int) -> bytes:
            found = grid.ranges[index]
            update = self._empty(found).update if not action.exact else self._scratch.update[: found.stop - found.start]
            if shadow and not action.exact:
                update.view(np.uint8)[:] = shadow[0][grid.bytes_of(index)]
            else:
                update[:] = kernels_numpy.narrowed(theta[found.start : found.stop], update.dtype)
            unnamed.write(update, grid.cuts[index])
            return digest(update.data.cast("B"))

        with closing(TemporaryFile(self._folder, grid.cuts[-1])) as unnamed:
            digests = self._pool.map(encode, range(len(grid)))
            update = Update(unnamed.mapped(), identity(digests), b"".join(digests))
        state = self.states[fragment] = CommittedVersion(action.version, staged, theta, momentum, update)
        return state

    def drop(self, fragment: int) -> None:
        """Drop a version that was written but not committed."""
        made = self._made.pop(fragment, None)
        if made is not None:
            made.staging.close()


def _gain_needed(inputs: Sequence[np.ndarray], mix: Mix) -> float:
    """Return as much of the gain as restores the inputs' mean length.

    Learners nearly agree on the rare words of an output embedding, and the whole gain would overshoot there.
    """
    mean = math.fsum(share * norm(kernels.squares(each)) for share, each in zip(mix.coefficients, inputs, strict=True))
    length = norm(kernels.directions(inputs, mix.coefficients))
    return min(mix.gain, mean / length) if length else 1.0


def _quantized(made: _Values, shadow: memoryview, found: Range, bits: int) -> _Values:
    """Replace the update with the old shadow plus a quantized step toward it. The rest follows in later updates."""
    coded = encode_range(made.update.data.cast("B"), shadow, found, bits)
    if coded is None:
        return made._replace(finite=False)
    return made._replace(code=coded[0], update=np.frombuffer(coded[1], dtype=np.uint8))


def _cut(payloads: Sequence[np.ndarray], found: Range, segment: Segment) -> list[np.ndarray]:
    return [each[segment.start - found.start : segment.stop - found.start] for each in payloads]


def _figures(done: MergeDone, rows: Sequence[_Row]) -> MergeDone:
    """Return the answer with its statistics for people."""
    total = sum((row.figures for row in rows if row.figures is not None), np.zeros(4))
    length, before, step = (math.sqrt(total[index]) for index in (0, 2, 3))
    along = float(total[1]) / (length * before) if length * before else None
    return replace(done, delta_norm=length, follows=along, step_norm=step, momentum_norm=before)
