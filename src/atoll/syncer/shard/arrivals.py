"""One upload in progress: digests, norms and finite checks per range.

The digest and the sums of squares of a range are computed together, right after its last byte arrived. Pieces arrive in
any order. One of them carries the *seal*: the sender's digests of all ranges. Ranges that differ are requested again.
A quantized upload is decoded and checked once all of its code has arrived, and its seal has the digests of that code.
"""

import asyncio
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import numpy as np

from atoll.common.byte_intervals import ByteIntervals
from atoll.common.thread_pool import ThreadPool
from atoll.protocol.messages import Announce, ContributionId
from atoll.protocol.quantized import decode_range, frames_of
from atoll.protocol.validation import WireError
from atoll.syncer.shard.buffers import allocate
from atoll.tensors import kernels
from atoll.tensors.hashing import DIGEST_BYTES, Data, digest
from atoll.tensors.ranges import Grid, Range
from atoll.tensors.sketches import add_sketches, range_signs

DAMAGED_MAX = 3
"""Number of damaged uploads of one contribution after which the sender is at fault, not the network."""
COPY_BYTES = 128 * 1024
"""Larger chunks are copied in a thread instead of the event loop."""


def values_of(payload: np.ndarray, grid: Grid, index: int, kind: str) -> np.ndarray:
    """Return the values of one range, in the dtype that the kernels expect.

    Args:
        payload: The bytes of the whole fragment.
        grid: The division of those bytes into ranges.
        index: The range.
        kind: The format of the parameters, "bf16" or "fp32". Buffers are always in fp32.
    """
    part = payload[grid.bytes_of(index)]
    is_bf16 = kind == "bf16" and grid.ranges[index].trained
    return np.require(part.view(np.uint16 if is_bf16 else np.float32), requirements="A")


async def _await_uncancelable(job: asyncio.Future[None]) -> None:
    """Wait for a job, even if the call is cancelled.

    A thread that is still writing would change bytes of the next call after they were checked.
    """
    try:
        await asyncio.shield(job)
    except asyncio.CancelledError:
        await asyncio.wait({job})
        raise


class InspectedRange(NamedTuple):
    """Digest and norms of a range."""

    digest: bytes
    sums: tuple[tuple[float, ...], ...]
    """Sums of squares per segment and block. They are all finite if and only if all values are."""
    sketch: np.ndarray | None
    """Random projection; None if the range has no tensor that the sketch covers."""
    decoded_digest: bytes = b""
    """Digest of the values of a quantized range, if an audit needs it."""

    @property
    def is_finite(self) -> bool:
        return all(math.isfinite(block_sum) for block_sums in self.sums for block_sum in block_sums)


def inspect_range(payload: np.ndarray, grid: Grid, index: int, kind: str, frame: Data | None = None) -> InspectedRange:
    """Compute the digest, the sums of squares and the sketch of a range. If it arrived as a `frame`, that is hashed."""
    span = grid.ranges[index]
    values = values_of(payload, grid, index, kind)
    sums = []
    for segment in span.segments:
        block_sums = kernels.squares(values[segment.start - span.start : segment.stop - span.start])
        sums.append(tuple(block_sums.tolist()))
    range_digest = digest(payload[grid.bytes_of(index)].data if frame is None else frame)
    return InspectedRange(range_digest, tuple(sums), _sketch_range(values, span, grid.sketched))


def _sketch_range(values: np.ndarray, span: Range, sketched: frozenset[int]) -> np.ndarray | None:
    """Return the sketch of a range's values, in which only the `sketched` tensors count."""
    skipped = [segment for segment in span.segments if segment.tensor not in sketched]
    if len(skipped) == len(span.segments):
        return None
    if skipped:
        values = values.copy()
    for segment in skipped:
        values[segment.start - span.start : segment.stop - span.start] = 0
    return kernels.sketch(values)


def sketch_of(inspected: Sequence[InspectedRange], shard: int = 0) -> bytes:
    """Return the sketch of a whole upload, by which the state machine compares its direction with others."""
    sketches = [result.sketch for result in inspected if result.sketch is not None]
    signed = (sketch * range_signs(shard, index) for index, sketch in enumerate(sketches))
    return add_sketches(signed).tobytes()


def norm(sums: Iterable[float]) -> float:
    """Return the norm of a tensor from the sums of its blocks, in order (docs/internals/numerics.md, section 5).

    `sum` is not used, because newer versions of Python round differently.
    """
    total = 0.0
    for block_sum in sums:
        total = total + block_sum
    return math.sqrt(total)


def tensor_norms(ranges: Sequence[Range], inspected: Sequence[InspectedRange]) -> tuple[float, ...]:
    """Return the norm of every parameter of a fragment, in order."""
    sums: dict[int, list[float]] = {}
    for span, result in zip(ranges, inspected, strict=True):
        for segment, block_sums in zip(span.segments, result.sums, strict=True):
            if span.trained:
                sums.setdefault(segment.tensor, []).extend(block_sums)
    return tuple(norm(block_sums) for _, block_sums in sorted(sums.items()))


@dataclass(slots=True, eq=False)
class Arrival:
    """An expected or received contribution, or the values of a fragment (`announce` is None)."""

    id: ContributionId
    announce: Announce | None
    grid: Grid
    kind: str
    """The payload format, "bf16" or "fp32"."""
    admission: int = 0
    """Number of the syncer's request for these bytes: `Accept.admission` or `ExpectValues.turn`."""
    is_audited: bool = False
    """Whether the run keeps it. An audit has only the decoded values, and so needs their digests."""
    payload: np.ndarray | None = None
    """The bytes, allocated when the first ones arrive."""
    coded_bytes: int = 0
    """Size of a quantized upload on the wire, or 0 if it is not quantized.

    `payload` holds the quantized bytes until all have arrived, and the decoded values afterward.
    """
    cover: ByteIntervals = field(default_factory=ByteIntervals)
    """The intervals that have arrived."""
    seal: bytes = b""
    """The sender's digests of all ranges; empty until they arrive."""
    complete: bool = False
    digests: bytes = b""
    """The digests by which the tape knows the complete upload."""
    norms: tuple[float, ...] = ()
    """Norm of each parameter, once the upload is complete."""
    _checks: dict[int, asyncio.Future[InspectedRange]] = field(default_factory=dict)
    """Digests and norms of complete ranges, by index."""
    _decoding: asyncio.Future[tuple[np.ndarray, tuple[InspectedRange, ...]]] | None = None
    _failed_checks: int = 0
    """Number of checks that have failed."""
    _copying: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def size_bytes(self) -> int:
        """Size of the whole upload."""
        return self.coded_bytes or self.grid.cuts[-1]

    def _restart(self, coded_bytes: int) -> None:
        self.coded_bytes = coded_bytes
        self.payload = None
        self.cover = ByteIntervals()
        self._checks = {}
        self._decoding = None

    async def store(self, start: int, data: memoryview, pool: ThreadPool, coded_bytes: int = 0) -> None:
        """Store a piece, which must fit. Earlier bytes are never overwritten, because they may be checked already.

        A different `coded_bytes` restarts the upload: a new agent has taken over, and encodes it differently.
        """
        async with self._copying:
            if self.complete:
                return
            if coded_bytes != self.coded_bytes:
                if self._decoding is not None:  # Only one decoding may run, however often the sender restarts.
                    await asyncio.wait({self._decoding})
                self._restart(coded_bytes)
            gaps = list(self.cover.gaps(start, start + len(data)))
            if not (data and gaps):
                return
            payload = self._ensure_payload()
            source = np.frombuffer(data, dtype=np.uint8)

            def copy() -> None:
                for first, last in gaps:
                    payload[first:last] = source[first - start : last - start]

            if len(data) > COPY_BYTES:
                await _await_uncancelable(pool.begin(copy))
            else:
                copy()
            self._mark_received(start, start + len(data), pool)

    def _ensure_payload(self) -> np.ndarray:
        if self.payload is None:
            self.payload = allocate(self.size_bytes)
        return self.payload

    def _mark_received(self, start: int, stop: int, pool: ThreadPool) -> None:
        """Mark bytes as received, and start the check of each range that is now complete."""
        self.cover.add(start, stop)
        if self.coded_bytes:
            return
        payload = self.payload
        grid = self.grid
        assert payload is not None
        for index in range(grid.range_at(start), grid.range_at(stop - 1) + 1):
            if index not in self._checks and self.cover.has(grid.cuts[index], grid.cuts[index + 1]):
                self._checks[index] = pool.begin(partial(inspect_range, payload, grid, index, self.kind))

    async def _decode(self, code: np.ndarray, pool: ThreadPool) -> tuple[np.ndarray, tuple[InspectedRange, ...]]:
        """Return the payload with its digests and norms, which are empty if the code is invalid."""
        payload = allocate(self.grid.cuts[-1])
        grid = self.grid

        def decode(index: int, frame: memoryview) -> InspectedRange:
            values = payload[grid.bytes_of(index)]
            decode_range(frame, None, grid.ranges[index], values.view(np.uint16))
            inspected = inspect_range(payload, grid, index, self.kind, frame)
            return inspected._replace(decoded_digest=digest(values.data)) if self.is_audited else inspected

        try:
            frames, rest = frames_of(code.data, grid)
            if rest:
                return payload, ()
            jobs = [pool.begin(partial(decode, index, frame)) for index, frame in enumerate(frames)]
            await asyncio.gather(*jobs, return_exceptions=True)  # No job may outlast this call, even if one fails.
            return payload, tuple(job.result() for job in jobs)
        except WireError:
            return payload, ()

    async def check(self, pool: ThreadPool) -> tuple[InspectedRange, ...] | None:
        """Check the upload against the sender's digests once all bytes have arrived.

        Returns:
            The digests and norms of its ranges, from the one call that completes the upload. An empty tuple if it has
                arrived damaged DAMAGED_MAX times. Otherwise None.
        """
        if not self.seal or self.cover.prefix < self.size_bytes:
            return None
        async with self._copying:
            if self.complete or self.cover.prefix < self.size_bytes:
                return None
            # A connection that breaks now must not cancel the checks: the next call needs their results.
            payload, inspected = await asyncio.shield(self._inspect(pool))
            digests = [result.digest for result in inspected]
            damaged_ranges = [
                index for index, found in enumerate(digests) if not self.seal.startswith(found, index * DIGEST_BYTES)
            ]
            is_intact = bool(inspected) and not damaged_ranges
            if not is_intact:
                self._failed_checks += 1
            self.complete = is_intact or self._failed_checks >= DAMAGED_MAX
            if self.complete:
                self.payload = payload
                self._decoding = None
                self.digests = b"".join(result.decoded_digest or result.digest for result in inspected)
                return inspected if is_intact else ()
            self._forget(damaged_ranges)
            return None

    async def _inspect(self, pool: ThreadPool) -> tuple[np.ndarray, tuple[InspectedRange, ...]]:
        """Return the decoded payload, and the digest and norms of each range. All bytes must have arrived."""
        assert self.payload is not None
        if not self.coded_bytes:
            results = await asyncio.gather(*(self._checks[index] for index in range(len(self.grid))))
            return self.payload, tuple(results)
        if self._decoding is None:
            self._decoding = asyncio.ensure_future(self._decode(self.payload, pool))
        try:
            return await self._decoding
        except OSError, MemoryError:
            self._decoding = None
            raise

    def _forget(self, damaged: Sequence[int]) -> None:
        """Mark these ranges as missing. A quantized upload must be repeated in full."""
        if self.coded_bytes:
            self._restart(self.coded_bytes)
            return
        for index in damaged:
            self.cover.remove(self.grid.cuts[index], self.grid.cuts[index + 1])
            del self._checks[index]
