"""Merges contributions and takes the outer optimizer step, range by range and band by band.

A merge begins when all its contributions are complete and checked. The RDA rule needs the norm of a tensor's merged
direction before it can scale any of its values. `method/` decides, and `tensors/kernels.py` does the sums.
The number of threads changes no bit (R17).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from operator import mul
from typing import NamedTuple

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.method import weight_decay
from atoll.method.bands import FIRST_ROWS, Band, bands_of
from atoll.method.orthogonalize import orthogonalize, strength
from atoll.method.rules import MERGE_RULES, MergeRule
from atoll.method.weighting import normalized
from atoll.protocol.config import RunConfig
from atoll.protocol.quantized import encode_range
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Merge, MergeDone
from atoll.syncer.shard.arrivals import norm, values_of
from atoll.syncer.shard.buffers import allocate
from atoll.syncer.shard.versions import State, Update
from atoll.tensors import kernels, kernels_numpy
from atoll.tensors.bits import PLAIN
from atoll.tensors.hashing import digest, digest_text, identity
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import RANGE_VALUES, Grid, Part, Range, Segment, grids


class Sent(NamedTuple):
    """One contribution of a merge."""

    payload: np.ndarray
    """The bytes as received."""
    norms: tuple[float, ...]
    """Norm of each parameter, computed when the bytes arrived."""
    weight: float
    clip: float = 1.0
    """Factor applied to the delta; below 1 if its norm is far larger than the others'."""
    decay: bytes = b""
    """As in its `Announce`."""


class Mix(NamedTuple):
    """The merge of one tensor: scale * sum_l coefficient_l * Delta_l."""

    coefficients: tuple[float, ...]
    """One per contribution. With weight decay, a last one subtracts a share of the published values."""
    scale: float
    kept: float = 1.0
    """Share of the tensor that weight decay leaves."""


class _Row(NamedTuple):
    """The result of merging one range."""

    digest: bytes
    finite: bool
    figures: np.ndarray | None = None
    """Statistics of the outer step (tensors/kernels_numpy.py: Stepped)."""
    code: bytes = b""
    """The quantized difference that leads to its update."""


class _Scratch(threading.local):
    """Buffers for one range, per thread."""

    def __init__(self) -> None:
        self.delta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.theta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.update = np.empty(RANGE_VALUES, dtype=np.float32)


class Merger:
    """Computes the versions of one run. Methods may run in any thread.

    hash_text: turns the digests of an update's ranges into its hash for the state machine.
    """

    def __init__(
        self, config: RunConfig, layout: Layout, pool: ThreadPool, hash_text: Callable[[bytes], str] = digest_text
    ) -> None:
        self._config = config
        self._layout = layout
        self._pool = pool
        self.hash_text = hash_text
        self._scratch = _Scratch()
        self.grids = grids(layout.fragments, config.payload)
        self._exact_grids = grids(layout.fragments, "fp32")

    def format_of(self, fragment: int, *, exact: bool) -> tuple[Grid, str]:
        """Return the grid and the payload format of an update."""
        return (self._exact_grids[fragment], "fp32") if exact else (self.grids[fragment], self._config.payload)

    def _allocate_values(self, fragment: int) -> np.ndarray:
        return allocate(4 * self._layout.fragments[fragment].size).view(np.float32)

    # ------------------------------------------------------------ values from a file, a learner or a checkpoint

    def restore(self, fragment: int, tensors: Tensors, *, exact: bool = False) -> State | None:
        """Build a version from these tensors, deriving any missing ones; return None if its update is not finite."""
        theta, momentum, update = tensors
        grid, kind = self.format_of(fragment, exact=exact)
        if update is not None and len(update) != grid.cuts[-1]:  # the run was reopened after its last update in fp32
            theta = update.view(np.float32)
            update = None
        derived = "theta" if theta is None else "update" if update is None else ""
        values = self._allocate_values(fragment) if theta is None else theta
        payload = allocate(grid.cuts[-1]) if update is None else update
        zeros = self._allocate_values(fragment) if momentum is None else momentum

        def complete(index: int) -> _Row:
            found = grid.ranges[index]
            at = grid.bytes_of(index)
            here = slice(found.start, found.stop)
            if update is None:
                dtype = np.dtype(np.uint16 if kind == "bf16" and found.trained else np.float32)
                payload[at] = kernels_numpy.narrowed(values[here], dtype).view(np.uint8)
            published = kernels_numpy.widened(values_of(payload, grid, index, kind))
            if theta is None:
                values[here] = published
            if momentum is None:
                zeros[here] = 0.0
            return _Row(digest(payload[at].data), bool(np.isfinite(published).all()))

        rows = self._pool.map(complete, range(len(grid)))
        return State(values, zeros, _update_of(payload, rows), derived) if all(row.finite for row in rows) else None

    # ------------------------------------------------------------ merging

    def merge(
        self, action: Merge, state: State, sent: Sequence[Sent], kept: np.ndarray | None = None
    ) -> tuple[MergeDone, State | None]:
        """Merge into `state` and take the outer step. Return the answer, and the new version if it is finite.

        Buffers are not trained by gradients, so they are averaged with the same weights and get no outer step (R29).
        kept: receives the merged delta of the parameters, for an audit.
        """
        fragment = action.fragment
        grid = self.grids[action.fragment]
        kind = self._config.payload
        shares = normalized([each.weight for each in sent])
        rule = MERGE_RULES["average" if action.adopts else self._config.merge]
        sources = [each.payload for each in sent]
        has_same_format = len(state.update.data) == grid.cuts[-1]  # a run's last update is in fp32
        if rule.decays_once and has_same_format and any(each.decay for each in sent):
            sources.append(np.frombuffer(state.update.data, dtype=np.uint8))
        mixes = self._mixes(action, rule, sent, sources, shares)
        theta = self._allocate_values(fragment)
        momentum = self._allocate_values(fragment)
        payload = theta.view(np.uint8) if action.exact else allocate(grid.cuts[-1])
        # A band spans many ranges. The whole delta waits in the new momentum's buffer, so it needs no memory.
        bands_ns = self._orthogonalize(action, state, sources, mixes, momentum) if rule.orthogonalizes else 0

        def step(index: int) -> _Row:
            found = grid.ranges[index]
            here = slice(found.start, found.stop)
            if found.trained:
                delta = self._scratch.delta[: found.stop - found.start]
                update = self._scratch_update(found)
                if rule.orthogonalizes:
                    delta[:] = momentum[here]
                else:
                    self._sum(grid, index, sources, mixes, delta)
                if kept is not None:
                    kept[here] = delta
                arrays = self._decayed(found, mixes, state), state.momentum[here], theta[here], momentum[here], update
                finite, figures = kernels.outer(delta, kernels_numpy.State(*arrays, *action.rates[:2]))
                if action.adopts:
                    momentum[here] = 0.0
            else:
                payloads = [values_of(each.payload, grid, index, kind) for each in sent]
                theta[here] = kernels_numpy.mean(payloads, shares)
                momentum[here] = 0.0
                update = theta[here]
                finite = bool(np.isfinite(theta[here]).all())
                figures = None
            if action.exact:
                return _Row(digest(theta[here].data.cast("B")), finite, figures)
            at = grid.bytes_of(index)
            code = _encode(update, state.update.data[at], payload[at], found, action.bits)
            return _Row(digest(payload[at].data), finite and code is not None, figures, code or b"")

        rows = self._pool.map(step, range(len(grid)))
        update = _update_of(payload, rows)
        finite = all(row.finite for row in rows)
        done = MergeDone(action.slot, finite, self.hash_text(update.digests), len(payload), 0.0)
        done = replace(done, bands_ns=bands_ns, threads=self._pool.threads)
        if not finite:
            return done, None
        if code := b"".join(row.code for row in rows):
            update = replace(update, chain=state.update.chain_with(memoryview(code)))
        made = State(theta, momentum, update, "" if code else "update", merged=True)
        return _figures(replace(done, coded_bytes=min(len(code), len(payload))), rows), made

    def _mixes(
        self,
        action: Merge,
        rule: MergeRule,
        sent: Sequence[Sent],
        sources: Sequence[np.ndarray],
        shares: Sequence[float],
    ) -> list[Mix]:
        """Apply the merge rule to every parameter of the fragment (docs/internals/numerics.md, section 6)."""
        fragment = action.fragment
        scale = action.rates.scale
        tensors = self._layout.fragments[fragment].parameters.tensors
        clips = [each.clip for each in sent]
        norms = [[each.norms[index] * each.clip for each in sent] for index in range(len(tensors))]
        rules = [MERGE_RULES["average"] if t.embedding and rule.averages_embeddings else rule for t in tensors]
        decays = self._decays(fragment, sent, sources[-1]) if len(sources) > len(sent) else {}
        mixes = [
            _mix(own.coefficients(shares, norms[index]), clips, decays.get(index), shares, scale)
            for index, own in enumerate(rules)
        ]
        gains = {index: own.gain for index, own in enumerate(rules) if own.gain is not None}
        for index, sum_norm in self._norms(fragment, sources, {i: mixes[i].coefficients for i in gains}).items():
            mixes[index] = mixes[index]._replace(scale=gains[index](shares, norms[index], sum_norm) * scale)
        return mixes

    def _decays(self, fragment: int, sent: Sequence[Sent], anchor: np.ndarray) -> dict[int, list[float]]:
        """Return the decay of each contribution, for the tensors that have any."""
        part = self._layout.fragments[fragment]
        count = len(part.parameters.tensors)
        places = list(part.tensor_places[:count] if isinstance(part, Part) else range(count))
        claims = [weight_decay.decode(each.decay)[places].tolist() if each.decay else [0.0] * count for each in sent]
        decayed = (index for index in range(count) if any(each[index] for each in claims))
        return {
            index: [
                weight_decay.plausible(own[index], each.norms[index], anchor_norm)
                for own, each in zip(claims, sent, strict=True)
            ]
            for index, anchor_norm in self._norms(fragment, [anchor], dict.fromkeys(decayed, (1.0,))).items()
        }

    def _norms(
        self, fragment: int, sources: Sequence[np.ndarray], factors: dict[int, tuple[float, ...]]
    ) -> dict[int, float]:
        """Return the norm of the weighted sum of each tensor in `factors`, which holds its coefficients."""
        grid = self.grids[fragment]
        kind = self._config.payload
        work = [
            i for i, each in enumerate(grid.ranges) if each.trained and any(s.tensor in factors for s in each.segments)
        ]

        def sum_range(index: int) -> list[tuple[int, list[float]]]:
            found = grid.ranges[index]
            payloads = [values_of(each, grid, index, kind) for each in sources]
            wanted = [(segment, factors[segment.tensor]) for segment in found.segments if segment.tensor in factors]
            return [(s.tensor, kernels.directions(_cut(payloads[: len(c)], found, s), c).tolist()) for s, c in wanted]

        sums: dict[int, list[float]] = {index: [] for index in factors}
        for rows in self._pool.map(sum_range, work):
            for tensor, each in rows:
                sums[tensor] += each
        return {index: norm(each) for index, each in sums.items()}

    def _decayed(self, found: Range, mixes: Sequence[Mix], state: State) -> np.ndarray:
        """Return a range of parameters after their weight decay, in memory that the thread may reuse."""
        theta = state.theta[found.start : found.stop]
        decayed = self._scratch.theta[: found.stop - found.start]
        if all(mixes[segment.tensor].kept == 1 for segment in found.segments):
            return theta
        for segment in found.segments:
            before, after = _cut([theta, decayed], found, segment)
            np.multiply(before, np.float32(mixes[segment.tensor].kept), out=after)
        return decayed

    def _scratch_update(self, found: Range) -> np.ndarray:
        update = self._scratch.update
        return (update.view(np.uint16) if self._config.payload == "bf16" else update)[: found.stop - found.start]

    def _sum(
        self, grid: Grid, index: int, sources: Sequence[np.ndarray], mixes: Sequence[Mix], out: np.ndarray
    ) -> None:
        """Write the merged delta for a range of parameters to `out`."""
        found = grid.ranges[index]
        payloads = [values_of(each, grid, index, self._config.payload) for each in sources]
        for segment in found.segments:
            mix = mixes[segment.tensor]
            values, *inputs = _cut([out, *payloads[: len(mix.coefficients)]], found, segment)
            kernels.delta(inputs, mix.coefficients if mix.scale else (), mix.scale, values)

    def _orthogonalize(
        self, action: Merge, state: State, sources: Sequence[np.ndarray], mixes: Sequence[Mix], delta: np.ndarray
    ) -> int:
        """Write a fragment's orthogonalized delta to `delta`. Return the wall time of its bands in nanoseconds."""
        config = self._config
        grid = self.grids[action.fragment]

        def sum_range(index: int) -> None:
            self._sum(grid, index, sources, mixes, delta[grid.ranges[index].start : grid.ranges[index].stop])

        def orthogonalize_all(bands: Sequence[Band]) -> None:
            for band in bands:
                values = _gathered(view := band.of(delta))
                before = _gathered(band.of(state.momentum))
                if share := strength(values, before, band.of(state.theta) if config.update_ratio_gate else None):
                    orthogonalize(values, before, share * config.spectral_power)
                    view[:] = values  # numpy skips this if they are the same

        self._pool.map(sum_range, [index for index, found in enumerate(grid.ranges) if found.trained])
        started_ns = time.perf_counter_ns()
        self._pool.map(orthogonalize_all, _jobs(bands_of(self._layout.fragments[action.fragment], action.band_rows)))
        return time.perf_counter_ns() - started_ns


def _gathered(band: np.ndarray) -> np.ndarray:
    """Return a band, or a copy if it is a few columns of a wide tensor. Each pass over those misses the cache."""
    is_scattered = band.strides[1] > band.itemsize and len(band) <= FIRST_ROWS
    return band.copy("K") if is_scattered and band.size <= 2 * RANGE_VALUES else band


def _jobs(bands: Iterable[Band]) -> list[list[Band]]:
    """Group small bands. The largest come first, so that all threads end at about the same time."""
    jobs = list[list[Band]]()
    room = 0
    for band in sorted(bands, key=lambda each: -each.size):
        if band.size > room:
            jobs.append([])
            room = RANGE_VALUES
        jobs[-1].append(band)
        room -= band.size
    return jobs


def _update_of(payload: np.ndarray, rows: Sequence[_Row]) -> Update:
    digests = [row.digest for row in rows]
    return Update(payload.data, identity(digests), b"".join(digests))


def _mix(
    coefficients: Sequence[float],
    clips: Sequence[float],
    decays: Sequence[float] | None,
    shares: Sequence[float],
    scale: float,
) -> Mix:
    """Return the merge of a tensor before its rule's gain. Clipping a delta clips its decay too."""
    clipped = tuple(map(mul, coefficients, clips))
    if decays is None:
        return Mix(clipped, scale)
    kept = weight_decay.kept_share(shares, list(map(mul, decays, clips)), scale)
    return Mix((*clipped, math.fsum(map(mul, clipped, decays))), scale, kept)


def _encode(update: np.ndarray, shadow: memoryview, out: np.ndarray, found: Range, bits: int) -> bytes | None:
    """Write the published values of a range to `out`, and return their code; None if they cannot be quantized.

    With quantization, they are the previously published values (`shadow`) plus a quantized step toward `update`. The
    rounding error is not lost: later steps make up for it (R19).
    """
    data = update.data.cast("B")
    coded = (b"", data) if bits == PLAIN else encode_range(data, shadow, found, bits)
    if coded is None:
        return None
    out.data[:] = coded[1]
    return coded[0]


def _cut(payloads: Sequence[np.ndarray], found: Range, segment: Segment) -> list[np.ndarray]:
    return [each[segment.start - found.start : segment.stop - found.start] for each in payloads]


def _figures(done: MergeDone, rows: Sequence[_Row]) -> MergeDone:
    """Return the answer with the statistics of the outer step filled in."""
    total = sum((row.figures for row in rows if row.figures is not None), np.zeros(4))
    length, before, step = (math.sqrt(total[index]) for index in (0, 2, 3))
    along = float(total[1]) / (length * before) if length * before else None
    return replace(done, delta_norm=length, follows=along, step_norm=step, momentum_norm=before)
