"""Merges contributions and takes the outer optimizer step, range by range.

A merge begins when all its contributions are complete and checked. The RDA rule needs the norm of a tensor's merged
direction before it can scale any of its values. `tensors/kernels.py` and `tensors/flatten.py` do the arithmetic,
and the number of threads changes no bit (R17).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from operator import mul
from typing import NamedTuple

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.config import RunConfig
from atoll.protocol.quantized import encode_range
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Estimate, Merge, MergeDone, OuterRates
from atoll.syncer.shard.arrivals import allocate, norm, values_of
from atoll.syncer.shard.versions import State, Update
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
    """Factor applied to the delta; below 1 if its norm is far larger than the others'."""


class Mix(NamedTuple):
    """Coefficients of the merge of one tensor: scale * sum_l coefficient_l * Delta_l. Empty ones give zero."""

    coefficients: tuple[float, ...]
    scale: float
    gain: float = 1.0
    """Extra factor for averaged tensors, because an average shrinks with the number of learners."""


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
        self.update = np.empty(RANGE_VALUES, dtype=np.float32)


class Merger:
    """Computes the versions of one run. Methods may run in any thread.

    hash_text: turns the digests of an update's ranges into its hash for the state machine.
    """

    def __init__(
        self, config: RunConfig, layout: Layout, pool: ThreadPool, hash_text: Callable[[bytes], str] = digest_text
    ) -> None:
        self._config, self._layout, self._pool = config, layout, pool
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
            theta, update = update.view(np.float32), None
        derived = "theta" if theta is None else "update" if update is None else ""
        values = self._allocate_values(fragment) if theta is None else theta
        payload = allocate(grid.cuts[-1]) if update is None else update
        zeros = self._allocate_values(fragment) if momentum is None else momentum

        def complete(index: int) -> _Row:
            found, at = grid.ranges[index], grid.bytes_of(index)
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

    def estimate_momentum(self, fragment: int, state: State, loaded: State, how: Estimate) -> None:
        """Estimate the momentum, which learners do not hold, from how far the values have moved since a checkpoint."""
        for here in (slice(each.start, each.stop) for each in self.grids[fragment].ranges if each.trained):
            moved = loaded.theta[here] - state.theta[here]
            state.momentum[here] = how.kept * loaded.momentum[here] + how.moved * moved

    # ------------------------------------------------------------ merging

    def merge(
        self, action: Merge, state: State, sent: Sequence[Sent], kept: np.ndarray | None = None
    ) -> tuple[MergeDone, State | None]:
        """Merge into `state` and take the outer step. Return the answer, and the new version if it is finite.

        Buffers are not trained by gradients, so they are averaged with the same weights and get no outer step (R29).
        kept: receives the merged delta of the parameters, for an audit.
        """
        fragment, grid, kind = action.fragment, self.grids[action.fragment], self._config.payload
        shares = normalised([each.weight for each in sent])
        mixes = self._mixes(fragment, sent, shares, action.rates)
        theta, momentum = self._allocate_values(fragment), self._allocate_values(fragment)
        payload = theta.view(np.uint8) if action.exact else allocate(grid.cuts[-1])

        def step(index: int) -> _Row:
            found = grid.ranges[index]
            here, payloads = slice(found.start, found.stop), [values_of(x.payload, grid, index, kind) for x in sent]
            if found.trained:
                delta, update = self._delta(fragment, found, payloads, mixes, state), self._scratch_update(found)
                if kept is not None:
                    kept[here] = delta
                arrays = state.theta[here], state.momentum[here], theta[here], momentum[here], update
                finite, figures = kernels.outer(delta, kernels_numpy.State(*arrays, *action.rates[:2]))
            else:
                theta[here], momentum[here] = kernels_numpy.mean(payloads, shares), 0.0
                update, finite, figures = theta[here], bool(np.isfinite(theta[here]).all()), None
            if action.exact:
                return _Row(digest(theta[here].data.cast("B")), finite, figures)
            at = grid.bytes_of(index)
            code = _encode(update, state.update.data[at], payload[at], found, action.bits)
            return _Row(digest(payload[at].data), finite and code is not None, figures, code or b"")

        rows = self._pool.map(step, range(len(grid)))
        update, finite = _update_of(payload, rows), all(row.finite for row in rows)
        done = MergeDone(action.slot, finite, self.hash_text(update.digests), len(payload), 0.0)
        if not finite:
            return done, None
        if code := b"".join(row.code for row in rows):
            update = replace(update, chain=state.update.chain_with(memoryview(code)))
        made = State(theta, momentum, update, "" if code else "update", merged=True)
        return _figures(replace(done, coded_bytes=min(len(code), len(payload))), rows), made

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

    def _scratch_update(self, found: Range) -> np.ndarray:
        update = self._scratch.update
        return (update.view(np.uint16) if self._config.payload == "bf16" else update)[: found.stop - found.start]

    def _delta(
        self, fragment: int, found: Range, payloads: Sequence[np.ndarray], mixes: Sequence[Mix], state: State
    ) -> np.ndarray:
        """Return the merged delta for a range of parameters, in memory that the thread reuses."""
        config, offsets = self._config, self._layout.fragments[fragment].offsets()
        delta, flattens = self._scratch.delta[: found.stop - found.start], MERGE_RULES[config.merge].flattens
        for segment in found.segments:
            (tensor, start, _), mix = offsets[segment.tensor], mixes[segment.tensor]
            values, *inputs = _cut([delta, *payloads], found, segment)
            gain = _gain_needed(inputs, mix) if flattens and mix.gain > 1 else mix.gain
            kernels.delta(inputs, mix.coefficients, gain * mix.scale, values)
            if flattens:
                before = state.theta[segment.start : segment.stop], state.momentum[segment.start : segment.stop]
                flatten_values(values, *before, tensor, segment.start - start, config.band_rows, config.flatten_power)
        return delta


def _update_of(payload: np.ndarray, rows: Sequence[_Row]) -> Update:
    digests = [row.digest for row in rows]
    return Update(payload.data, identity(digests), b"".join(digests))


def _gain_needed(inputs: Sequence[np.ndarray], mix: Mix) -> float:
    """Return the gain that restores the inputs' mean norm, capped at `mix.gain`.

    Learners nearly agree on the rare words of an output embedding, and the whole gain would overshoot there.
    """
    mean = math.fsum(share * norm(kernels.squares(each)) for share, each in zip(mix.coefficients, inputs, strict=True))
    length = norm(kernels.directions(inputs, mix.coefficients))
    return min(mix.gain, mean / length) if length else 1.0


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
