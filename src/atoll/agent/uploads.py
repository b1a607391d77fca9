"""Uploads to one shard, resumed after a broken connection.

The first attempt quantizes the upload buffer in place (R20). The learner later subtracts what the buffer holds, so the
rounding error stays in its weights and goes with its next contribution.
"""

import asyncio
import contextlib
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from atoll.agent.buffers import ShardBuffers, off_loop
from atoll.agent.machine.events import StartUpload, UploadEnded, UploadResult, UploadSent
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import Answer, Chunk, Request, UploadPiece, UploadState
from atoll.protocol.quantized import encode_range, frames_of
from atoll.protocol.validation import WireError
from atoll.tensors.bits import PLAIN
from atoll.tensors.hashing import Sliced, digest, range_digests
from atoll.tensors.ranges import Grid


class _SettledError(Exception):
    """The shard needs no more pieces: the upload is complete, held or unwanted."""


class _Code(NamedTuple):
    """A quantized contribution, kept for later attempts."""

    seq: int
    data: bytes
    """Empty if they send the buffer as it is."""


class _UploadAttempt:
    """One attempt to send a buffer, as a `Transfer` for the connection pool. It starts running when it is created.

    `codes` holds the newest quantized contribution of each fragment, and is shared between attempts.
    """

    def __init__(
        self,
        action: StartUpload,
        pool: ConnectionPool,
        buffers: ShardBuffers,
        grid: Grid,
        on_sent: Callable[[UploadSent], None],
        codes: dict[int, _Code],
    ) -> None:
        self._action = action
        self._pool = pool
        self._buffers = buffers
        self._grid = grid
        self._on_sent = on_sent
        self._codes = codes
        if action.anchor:
            self._values = buffers.anchor(action.fragment, action.size_bytes, exact=action.exact)
        else:
            self._values = buffers.upload(action.fragment)
        self._code = b""
        """The quantized bytes. Empty if the buffer is sent as it is."""
        self._write_lock = threading.Lock()
        """Keeps quantization from writing to the buffer after `stop`, when the learner may be reusing that buffer."""
        self.result = UploadResult.BROKEN
        """BROKEN until the shard's answer or `stop` settles the upload."""
        self.task = asyncio.create_task(self._run())

    @property
    def _size_bytes(self) -> int:
        return len(self._code) if self._code else self._grid.cuts[-1]

    def stop(self) -> None:
        with self._write_lock:
            self.result = UploadResult.UNWANTED
        self.task.cancel()

    async def _run(self) -> None:
        """Quantize and hash the contribution, and send the bytes that the shard lacks."""
        self._code = await self._quantize_once()
        self._spans: Sequence[tuple[int, int]] = [(0, self._size_bytes)]
        if self._action.again:
            # The query comes before hashing: a contribution that has arrived completely may be merged already, and its
            # buffer reused.
            self._spans = await self._query_missing_spans()
        self._digests = asyncio.create_task(off_loop(self._hash_ranges, self._size_bytes))
        if self._code:
            await self._digests  # hashing must not count as time on the link
        await self._pool.move(self, self._spans)

    def _hash_ranges(self) -> list[bytes]:
        """Return the digest of each range, as it travels."""
        if not self._code:
            return range_digests(self._values, self._grid.cuts)
        frames, _ = frames_of(memoryview(self._code), self._grid)
        return [digest(frame) for frame in frames]

    async def _query_missing_spans(self) -> Sequence[tuple[int, int]]:
        """Ask the shard which bytes it lacks, by sending an empty piece."""
        answer = await self._pool.ask(self._make_request(0, Chunk(), seal=b""))
        missing = self._raise_if_settled(answer).missing
        if not all(start < stop <= self._size_bytes for start, stop in missing):
            raise WireError(f"the shard misses bytes outside the {self._size_bytes} of the upload")
        return missing

    async def _quantize_once(self) -> bytes:
        """Return the quantized bytes, or b"" to send the buffer as it is. A buffer is never quantized twice."""
        action = self._action
        code = self._codes.get(action.fragment)
        if code is None or code.seq < action.seq:
            data = b"" if action.bits == PLAIN else await off_loop(self._quantize, self._grid.cuts[-1])
            code = _Code(action.seq, data)
            self._codes[action.fragment] = code
        return code.data if code.seq == action.seq else b""

    def _quantize(self) -> bytes:
        """Round the buffer in place and return its code. Return b"" if that fails or would not save any bytes."""
        grid = self._grid
        codes = []
        for index, value_range in enumerate(grid.ranges):
            span = grid.bytes_of(index)
            encoded = encode_range(self._values[span], None, value_range, self._action.bits)
            if encoded is None:
                return b""
            code, rounded_values = encoded
            with self._write_lock:
                if self.result is UploadResult.UNWANTED:
                    return b""
                self._values[span] = rounded_values
            codes.append(code)
        code_bytes = sum(len(code) for code in codes)
        return b"".join(codes) if code_bytes < grid.cuts[-1] else b""

    async def request(self, start: int, stop: int) -> Request:
        """Return the request with a piece. The last piece also carries the digests of all ranges."""
        data: Sliced = memoryview(self._code) if self._code else self._values
        _, last_stop = self._spans[-1]
        seal = b"".join(await self._digests) if stop >= last_stop else b""
        return self._make_request(start, Chunk(memoryview(data[start:stop])), seal)

    def _make_request(self, start: int, chunk: Chunk, seal: bytes) -> Request:
        action = self._action
        piece = UploadPiece(action.fragment, action.seq, action.admission, start, chunk, seal, len(self._code))
        return Request(upload=piece)

    def on_requested(self) -> None:
        action = self._action
        moved_bytes, duration_ns = self.measure_rate()
        self._on_sent(UploadSent(action.fragment, action.seq, moved_bytes, duration_ns, action.shard))

    def measure_rate(self) -> tuple[int, int]:
        """Return the upload's size in bytes and its duration in ns at the link's rate, or (0, 0) if that is unknown."""
        duration_ns = self._pool.flow.takes_ns(self._size_bytes)
        if not duration_ns:
            return 0, 0
        return self._size_bytes, duration_ns

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        self._buffers.count_moved(stop - start)
        self._raise_if_settled(answer)

    def _raise_if_settled(self, answer: Answer) -> UploadState:
        """Return the shard's state if it needs more pieces. Otherwise record the result and raise _SettledError."""
        state = answer.upload
        if state is None:
            raise WireError("protocol error: the syncer's reply to an upload lacks UploadState")
        if state.complete:
            result = UploadResult.OK
        elif state.held:
            result = UploadResult.HELD
        elif state.unwanted:
            result = UploadResult.UNWANTED
        else:
            return state
        if self.result is UploadResult.BROKEN:
            self.result = result
        raise _SettledError


class Uploads:
    """Uploads to one shard.

    Args:
        pool: The connections to the shard.
        buffers: The shard's part of the shared memory.
        grids: The grids of the shard's parts, in the run's payload format.
        exact_grids: The grids of the shard's parts, in fp32.
        on_sent: Is called when the last piece of an upload has left, so that the next upload may begin.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        buffers: ShardBuffers,
        grids: Sequence[Grid],
        exact_grids: Sequence[Grid],
        on_sent: Callable[[UploadSent], None],
    ) -> None:
        self.pool = pool
        self._buffers = buffers
        self._grids = grids
        self._exact_grids = exact_grids
        self._on_sent = on_sent
        self._codes: dict[int, _Code] = {}
        self._running: dict[tuple[int, int], _UploadAttempt] = {}

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send the shard's part of a fragment's upload buffer."""
        key = (action.fragment, action.seq)
        grid = self._exact_grids[action.fragment] if action.exact else self._grids[action.fragment]
        attempt = _UploadAttempt(action, self.pool, self._buffers, grid, self._on_sent, self._codes)
        self._running[key] = attempt
        with contextlib.suppress(_SettledError, WireError, asyncio.CancelledError):
            await attempt.task
        if self._running.get(key) is attempt:
            del self._running[key]
        if attempt.result in (UploadResult.OK, UploadResult.UNWANTED):
            self._free_code(action)
        moved_bytes, duration_ns = attempt.measure_rate()
        return UploadEnded(action.fragment, action.seq, attempt.result, moved_bytes, duration_ns, action.shard)

    def _free_code(self, action: StartUpload) -> None:
        """Keep only the fact that the buffer was quantized. The codes of all fragments would take much memory."""
        code = self._codes.get(action.fragment)
        if code is not None and code.seq == action.seq:
            self._codes[action.fragment] = _Code(action.seq, b"")

    def begin_session(self) -> None:
        """Forget all quantized contributions, because a new session numbers its contributions from 1 again."""
        self._codes = {}

    def stop(self, fragment: int, seq: int) -> None:
        """End the upload if it is running. Its result is then UNWANTED."""
        attempt = self._running.get((fragment, seq))
        if attempt is not None:
            attempt.stop()
