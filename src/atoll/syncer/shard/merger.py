"""Merges contributions and takes the outer optimizer step.

A fragment is processed in *ranges* of fixed size, one per job of a thread pool. A merge has these phases:

1. Plan one `Mix` per tensor: the coefficient of each contribution, and a scale. Some rules need an extra pass here,
because the scale depends on the norm of the whole sum.
2. If the rule orthogonalizes, compute the whole delta, and orthogonalize it band by band.
3. For each range, take the outer step, and encode and hash the update.

`method/` defines the rules, and `tensors/kernels.py` does the sums. The number of threads changes no bit (R17).
"""

import math
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from operator import mul
from typing import NamedTuple

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.method import weight_decay
from atoll.method.bands import FIRST_ROWS, Band, bands_of
from atoll.method.orthogonalize import BandValues, orthogonalize
from atoll.method.rules import MERGE_RULES, MergeRule
from atoll.method.weighting import normalized
from atoll.protocol.config import RunConfig
from atoll.protocol.quantized import encode_range
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.machine.events import Merge, MergeDone
from atoll.syncer.shard.arrivals import norm, values_of
from atoll.syncer.shard.buffers import allocate
from atoll.syncer.shard.versions import Derived, FragmentValues, Update
from atoll.tensors import bf16, kernels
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
    """The share of each parameter that the learner's weight decay removed, encoded as in its `Announce`."""


class Mix(NamedTuple):
    """The merge of one tensor: the sum of the deltas, each times its coefficient, all times `scale`."""

    coefficients: tuple[float, ...]
    """One factor per contribution.

    With weight decay, a last factor applies to the published values. That term cancels the decay within the deltas.
    """
    scale: float
    kept: float = 1.0
    """Share of the tensor that weight decay leaves."""


class _RangeResult(NamedTuple):
    """The result of merging or restoring one range."""

    digest: bytes
    finite: bool
    stats: np.ndarray | None = None
    """Statistics of the outer step (tensors/kernels.py: OuterStepResult)."""
    code: bytes = b""
    """The quantized difference that leads to its update."""


@dataclass(frozen=True, slots=True)
class _MergeJob:
    """The inputs and the output buffers of one merge, which all threads share."""

    action: Merge
    rule: MergeRule
    base: FragmentValues
    sent: Sequence[Sent]
    shares: Sequence[float]
    """The weights of the contributions, normalized to a sum of 1."""
    sources: Sequence[np.ndarray]
    """The payloads that the mixes combine."""
    mixes: Sequence[Mix]
    theta: np.ndarray
    """Receives the new parameters."""
    momentum: np.ndarray
    """Receives the new momentum."""
    payload: np.ndarray
    """Receives the bytes that learners download."""
    audit_delta: np.ndarray | None


class _Scratch(threading.local):
    """Buffers for one range, per thread."""

    def __init__(self) -> None:
        self.delta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.theta = np.empty(RANGE_VALUES, dtype=np.float32)
        self.update = np.empty(RANGE_VALUES, dtype=np.float32)


class Merger:
    """Computes the versions of one run. Methods may run in any thread.

    `hash_text` turns the digests of an update's ranges into its hash for the state machine.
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

    def restore(self, fragment: int, tensors: Tensors, *, exact: bool = False) -> FragmentValues | None:
        """Build a version from these tensors, deriving any missing ones; return None if its update is not finite."""
        theta, momentum, update = tensors
        grid, kind = self.format_of(fragment, exact=exact)
        if update is not None and len(update) != grid.cuts[-1]:  # The run was reopened after its last update in fp32.
            theta = update.view(np.float32)
            update = None
        derived = None
        if theta is None:
            derived = Derived.THETA
        elif update is None:
            derived = Derived.UPDATE
        values = self._allocate_values(fragment) if theta is None else theta
        payload = allocate(grid.cuts[-1]) if update is None else update
        new_momentum = self._allocate_values(fragment) if momentum is None else momentum

        def fill_range(index: int) -> _RangeResult:
            span = grid.ranges[index]
            byte_slice = grid.bytes_of(index)
            here = slice(span.start, span.stop)
            if update is None:
                dtype = np.dtype(np.uint16 if kind == "bf16" and span.trained else np.float32)
                payload[byte_slice] = bf16.to_payload(values[here], dtype).view(np.uint8)
            published = bf16.to_fp32(values_of(payload, grid, index, kind))
            if theta is None:
                values[here] = published
            if momentum is None:
                new_momentum[here] = 0.0
            return _RangeResult(digest(payload[byte_slice].data), bool(np.isfinite(published).all()))

        results = self._pool.map(fill_range, range(len(grid)))
        if not all(result.finite for result in results):
            return None
        return FragmentValues(values, new_momentum, _update_of(payload, results), derived)

    # ------------------------------------------------------------ merging

    def merge(
        self, action: Merge, base: FragmentValues, sent: Sequence[Sent], audit_delta: np.ndarray | None = None
    ) -> tuple[MergeDone, FragmentValues | None]:
        """Merge contributions into a version, and take the outer step.

        Args:
            action: The state machine's request.
            base: The version to start from, which stays unchanged.
            sent: The contributions, in the order of the action's inputs.
            audit_delta: An array that receives the merged delta of the parameters.

        Returns:
            The answer for the state machine, and the new version if it is finite.
        """
        job = self._prepare(action, base, sent, audit_delta)
        bands_ns = self._orthogonalize(job) if job.rule.orthogonalizes else 0
        results = self._pool.map(partial(self._merge_range, job), range(len(self.grids[action.fragment])))
        update = _update_of(job.payload, results)
        done = MergeDone(
            action.slot,
            finite=all(result.finite for result in results),
            update_hash=self.hash_text(update.digests),
            update_bytes=len(job.payload),
            delta_norm=0.0,
            bands_ns=bands_ns,
        )
        if not done.finite:
            return done, None
        code = b"".join(result.code for result in results)
        if code:
            update = replace(update, chain=base.update.chain_with(memoryview(code)))
            done = replace(done, coded_bytes=min(len(code), len(job.payload)))
        derived = None if code else Derived.UPDATE  # A quantized update also depends on its predecessors.
        return _with_statistics(done, results), FragmentValues(job.theta, job.momentum, update, derived, merged=True)

    def _prepare(
        self, action: Merge, base: FragmentValues, sent: Sequence[Sent], audit_delta: np.ndarray | None
    ) -> _MergeJob:
        """Plan the mix of each tensor, and allocate the new version."""
        payload_bytes = self.grids[action.fragment].cuts[-1]
        shares = normalized([contribution.weight for contribution in sent])
        rule = MERGE_RULES["average" if action.adopts else self._config.merge]
        sources = [contribution.payload for contribution in sent]
        has_same_format = len(base.update.data) == payload_bytes  # A run's last update is in fp32.
        if rule.decays_once and has_same_format and any(contribution.decay for contribution in sent):
            # The published values are one more source, with which the learners' weight decay is taken out.
            sources.append(np.frombuffer(base.update.data, dtype=np.uint8))
        mixes = self._plan_mixes(action, rule, sent, sources, shares)
        theta = self._allocate_values(action.fragment)
        momentum = self._allocate_values(action.fragment)
        payload = theta.view(np.uint8) if action.exact else allocate(payload_bytes)
        return _MergeJob(action, rule, base, sent, shares, sources, mixes, theta, momentum, payload, audit_delta)

    def _merge_range(self, job: _MergeJob, index: int) -> _RangeResult:
        """Compute the new values of one range, and encode them for download."""
        grid = self.grids[job.action.fragment]
        span = grid.ranges[index]
        theta = job.theta[span.start : span.stop]
        if span.trained:
            update = self._scratch_update(span)
            finite, stats = self._step_parameters(job, index, update)
        else:
            # Gradients do not train buffers, so they are averaged and get no outer step (R29).
            values = [values_of(sent.payload, grid, index, self._config.payload) for sent in job.sent]
            kernels.delta(values, [-share for share in job.shares], 1.0, theta)  # It negates each value.
            job.momentum[span.start : span.stop] = 0.0
            update = theta
            finite = bool(np.isfinite(theta).all())
            stats = None
        if job.action.exact:
            return _RangeResult(digest(theta.data.cast("B")), finite, stats)
        byte_slice = grid.bytes_of(index)
        published = job.payload[byte_slice]
        code = _encode(update, job.base.update.data[byte_slice], published, span, job.action.bits)
        if code is None:
            return _RangeResult(digest(published.data), False, stats)
        return _RangeResult(digest(published.data), finite, stats, code)

    def _step_parameters(self, job: _MergeJob, index: int, update: np.ndarray) -> kernels.OuterStepResult:
        """Take the outer step on one range of parameters. `update` receives them in the payload format."""
        span = self.grids[job.action.fragment].ranges[index]
        here = slice(span.start, span.stop)
        delta = self._scratch.delta[: span.stop - span.start]
        if job.rule.orthogonalizes:
            delta[:] = job.momentum[here]  # `_orthogonalize` has left it there.
        else:
            self._sum_deltas(job, index, delta)
        if job.audit_delta is not None:
            job.audit_delta[here] = delta
        old_theta = self._apply_decay(span, job.mixes, job.base)
        rates = job.action.rates
        arrays = kernels.OuterStepArrays(
            old_theta, job.base.momentum[here], job.theta[here], job.momentum[here], update, rates.lr, rates.momentum
        )
        stepped = kernels.outer(delta, arrays)
        if job.action.adopts:
            job.momentum[here] = 0.0
        return stepped

    def _plan_mixes(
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
        clips = [contribution.clip for contribution in sent]
        has_decay = len(sources) > len(sent)
        decays = self._decays(fragment, sent, sources[-1]) if has_decay else {}
        norms = []
        mixes = []
        gains = {}
        for index, tensor in enumerate(tensors):
            tensor_rule = MERGE_RULES["average"] if tensor.embedding and rule.averages_embeddings else rule
            norms.append([contribution.norms[index] * contribution.clip for contribution in sent])
            coefficients = tensor_rule.coefficients(shares, norms[index])
            mixes.append(_mix(coefficients, clips, decays.get(index), shares, scale))
            if tensor_rule.gain is not None:
                gains[index] = tensor_rule.gain
        # A gain rescales the sum, and depends on its norm. That takes an extra pass over these tensors.
        sum_norms = self._norms_of_sums(fragment, sources, {index: mixes[index].coefficients for index in gains})
        for index, sum_norm in sum_norms.items():
            gain = gains[index](shares, norms[index], sum_norm)
            mixes[index] = mixes[index]._replace(scale=gain * scale)
        return mixes

    def _decays(self, fragment: int, sent: Sequence[Sent], anchor: np.ndarray) -> dict[int, list[float]]:
        """Return the decay of each contribution, for the tensors that have any."""
        part = self._layout.fragments[fragment]
        count = len(part.parameters.tensors)
        # Learners describe the whole fragment, of which a shard may have only some tensors.
        positions = list(part.tensor_indices[:count] if isinstance(part, Part) else range(count))
        claims = [
            weight_decay.decode(contribution.decay)[positions].tolist() if contribution.decay else [0.0] * count
            for contribution in sent
        ]
        decayed = [index for index in range(count) if any(claim[index] for claim in claims)]
        anchor_norms = self._norms_of_sums(fragment, [anchor], dict.fromkeys(decayed, (1.0,)))
        decays = {}
        for index, anchor_norm in anchor_norms.items():
            decays[index] = [
                weight_decay.cap_decay(claim[index], contribution.norms[index], anchor_norm)
                for claim, contribution in zip(claims, sent, strict=True)
            ]
        return decays

    def _norms_of_sums(
        self, fragment: int, sources: Sequence[np.ndarray], coefficients: dict[int, tuple[float, ...]]
    ) -> dict[int, float]:
        """Return the norm of the weighted sum of the sources, for each tensor that has `coefficients`."""
        grid = self.grids[fragment]

        def is_needed(span: Range) -> bool:
            return span.trained and any(segment.tensor in coefficients for segment in span.segments)

        def sum_squares(index: int) -> list[tuple[int, list[float]]]:
            span = grid.ranges[index]
            values = [values_of(source, grid, index, self._config.payload) for source in sources]
            sums_by_tensor = []
            for segment in span.segments:
                if segment.tensor in coefficients:
                    factors = coefficients[segment.tensor]
                    block_sums = kernels.directions(_segment_of(values[: len(factors)], span, segment), factors)
                    sums_by_tensor.append((segment.tensor, block_sums.tolist()))
            return sums_by_tensor

        needed = [index for index, span in enumerate(grid.ranges) if is_needed(span)]
        sums: dict[int, list[float]] = {tensor: [] for tensor in coefficients}
        for sums_by_tensor in self._pool.map(sum_squares, needed):
            for tensor, block_sums in sums_by_tensor:
                sums[tensor] += block_sums
        return {tensor: norm(block_sums) for tensor, block_sums in sums.items()}

    def _apply_decay(self, span: Range, mixes: Sequence[Mix], state: FragmentValues) -> np.ndarray:
        """Return a range of parameters after their weight decay, in memory that the thread may reuse."""
        theta = state.theta[span.start : span.stop]
        decayed = self._scratch.theta[: span.stop - span.start]
        if all(mixes[segment.tensor].kept == 1 for segment in span.segments):
            return theta
        for segment in span.segments:
            before, after = _segment_of([theta, decayed], span, segment)
            np.multiply(before, np.float32(mixes[segment.tensor].kept), out=after)
        return decayed

    def _scratch_update(self, span: Range) -> np.ndarray:
        """Return this thread's buffer for the update of one range, in the payload's dtype."""
        update = self._scratch.update
        if self._config.payload == "bf16":
            update = update.view(np.uint16)
        return update[: span.stop - span.start]

    def _sum_deltas(self, job: _MergeJob, index: int, out: np.ndarray) -> None:
        """Write the merged delta for a range of parameters to `out`."""
        grid = self.grids[job.action.fragment]
        span = grid.ranges[index]
        values = [values_of(source, grid, index, self._config.payload) for source in job.sources]
        for segment in span.segments:
            mix = job.mixes[segment.tensor]
            result, *inputs = _segment_of([out, *values[: len(mix.coefficients)]], span, segment)
            kernels.delta(inputs, mix.coefficients if mix.scale else (), mix.scale, result)

    def _orthogonalize(self, job: _MergeJob) -> int:
        """Compute a fragment's orthogonalized delta. Return the wall time of its bands in nanoseconds.

        A band spans many ranges, so the whole delta is needed at once. To save memory, it is written to the buffer of
        the new momentum, where the outer step replaces it range by range.
        """
        config = self._config
        grid = self.grids[job.action.fragment]
        delta = job.momentum

        def sum_range(index: int) -> None:
            span = grid.ranges[index]
            self._sum_deltas(job, index, delta[span.start : span.stop])

        def orthogonalize_bands(bands: Sequence[Band]) -> None:
            for band in bands:
                view = band.of(delta)
                values = _gather_band(view)
                momentum = _gather_band(band.of(job.base.momentum))
                theta = band.of(job.base.theta) if config.update_ratio_gate else None
                orthogonalize(BandValues(values, momentum, theta), config.spectral_power, self._pool.share)
                view[:] = values  # numpy skips this if they are the same.

        self._pool.map(sum_range, [index for index, span in enumerate(grid.ranges) if span.trained])
        if not config.spectral_power:
            return 0
        started_ns = time.perf_counter_ns()
        bands = bands_of(self._layout.fragments[job.action.fragment], job.action.band_rows)
        self._pool.map(orthogonalize_bands, _group_into_jobs(bands))
        return time.perf_counter_ns() - started_ns


def _gather_band(band: np.ndarray) -> np.ndarray:
    """Return a band in a form that is quick to compute on.

    A few columns of a wide tensor are scattered in memory and would miss the cache, so they are copied. So are
    matrices that are stacked along the last axis, which BLAS cannot read.
    """
    if band.itemsize not in band.strides:
        return band.copy()
    is_scattered = band.strides[1] > band.itemsize and len(band) <= FIRST_ROWS
    return band.copy("K") if is_scattered and band.size <= 2 * RANGE_VALUES else band


def _group_into_jobs(bands: Iterable[Band]) -> list[list[Band]]:
    """Group bands into jobs for the thread pool, so that small bands share a job.

    The largest bands come first, so that all threads finish at about the same time.
    """
    jobs = list[list[Band]]()
    free_values = 0
    for band in sorted(bands, key=lambda band: -band.size):
        if band.size > free_values:
            jobs.append([])
            free_values = RANGE_VALUES
        jobs[-1].append(band)
        free_values -= band.size
    return jobs


def _update_of(payload: np.ndarray, results: Sequence[_RangeResult]) -> Update:
    digests = [result.digest for result in results]
    return Update(payload.data, identity(digests), b"".join(digests))


def _mix(
    coefficients: Sequence[float],
    clips: Sequence[float],
    decays: Sequence[float] | None,
    shares: Sequence[float],
    scale: float,
) -> Mix:
    """Return the mix of one tensor, without its rule's gain.

    Args:
        coefficients: The merge rule's coefficient of each contribution.
        clips: The clip factor of each. It applies to the delta, and to the weight decay within it.
        decays: The share of the tensor that each learner's weight decay has removed; None without any.
        shares: The weights of the contributions, normalized to a sum of 1.
        scale: The factor on the whole sum.
    """
    clipped = tuple(map(mul, coefficients, clips, strict=True))
    if decays is None:
        return Mix(clipped, scale)
    clipped_decays = list(map(mul, decays, clips, strict=True))
    kept = weight_decay.kept_share(shares, clipped_decays, scale)
    decay_coefficient = math.fsum(map(mul, clipped, decays, strict=True))
    return Mix((*clipped, decay_coefficient), scale, kept)


def _encode(update: np.ndarray, previous: memoryview, out: np.ndarray, span: Range, bits: int) -> bytes | None:
    """Write the published values of a range to `out`, and return their code; None if they cannot be quantized.

    With quantization, they are the previously published values (`previous`) plus a quantized step toward `update`. The
    rounding error is not lost: later steps make up for it (R19).
    """
    data = update.data.cast("B")
    if bits == PLAIN:
        out.data[:] = data
        return b""
    encoded = encode_range(data, previous, span, bits)
    if encoded is None:
        return None
    code, published = encoded
    out.data[:] = published
    return code


def _segment_of(arrays: Sequence[np.ndarray], span: Range, segment: Segment) -> list[np.ndarray]:
    """Return the part of each array that belongs to one tensor. The arrays hold the values of a whole range."""
    return [array[segment.start - span.start : segment.stop - span.start] for array in arrays]


def _with_statistics(done: MergeDone, results: Sequence[_RangeResult]) -> MergeDone:
    """Return the answer with the statistics of the outer step filled in."""
    total = sum((result.stats for result in results if result.stats is not None), np.zeros(4))
    delta_squared, delta_dot_momentum, momentum_squared, step_squared = total.tolist()
    delta_norm = math.sqrt(delta_squared)
    momentum_norm = math.sqrt(momentum_squared)
    norms_product = delta_norm * momentum_norm
    return replace(
        done,
        delta_norm=delta_norm,
        follows=delta_dot_momentum / norms_product if norms_product else None,
        step_norm=math.sqrt(step_squared),
        momentum_norm=momentum_norm,
    )
