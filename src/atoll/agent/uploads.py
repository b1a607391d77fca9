"""Uploads to one shard, resumed after a broken connection.

The first attempt quantizes the upload buffer in place (R20). The learner later subtracts what the buffer holds, so the
rounding error stays in its weights and goes with its next contribution.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from atoll.agent.buffers import Buffers, off_loop
from atoll.agent.machine.events import StartUpload, UploadEnded, UploadSent
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import Answer, Chunk, Request, UploadPiece, UploadState
from atoll.protocol.quantized import encode_range
from atoll.protocol.validation import WireError
from atoll.tensors.bits import PLAIN
from atoll.tensors.hashing import Sliced, range_digests
from atoll.tensors.ranges import Grid


class _SettledError(Exception):
    """The shard needs no more pieces: the upload is complete, held or unwanted."""


class _Code(NamedTuple):
    """A quantized contribution, kept for later attempts."""

    seq: int
    data: bytes


class _Upload:
    """One attempt to send a buffer. codes: the newest quantized contribution of each fragment."""

    def __init__(
        self,
        action: StartUpload,
        pool: ConnectionPool,
        buffers: Buffers,
        grid: Grid,
        send: Callable[[UploadSent], None],
        codes: dict[int, _Code],
    ) -> None:
        self._action = action
        self._pool = pool
        self._buffers = buffers
        self._grid = grid
        self._send = send
        self._codes = codes
        self._values = (
            buffers.anchor(action.fragment, action.size_bytes, exact=action.exact)
            if action.anchor
            else buffers.upload(action.fragment)
        )
        self._code = b""
        self._writing = threading.Lock()
        """Held while quantization writes to the buffer. No write may follow `stop`, because the learner reuses it."""
        self.result = "broken"
        self.task = asyncio.create_task(self._run())

    @property
    def _size_bytes(self) -> int:
        return len(self._code) or self._grid.cuts[-1]

    def stop(self) -> None:
        with self._writing:
            self.result = "unwanted"
        self.task.cancel()

    async def _run(self) -> None:
        self._code = await self._coded()
        cuts = self._grid.cuts
        self._spans: Sequence[tuple[int, int]] = [(0, self._size_bytes)]
        if self._action.again:
            # The query comes first: a contribution that has arrived completely may be merged already, and its buffer
            # reused.
            self._spans = self._state_of(await self._pool.ask(self._piece(0, Chunk(), b""))).missing
            if not all(start < stop <= self._size_bytes for start, stop in self._spans):
                raise WireError(f"the shard misses bytes outside the {self._size_bytes} of the upload")
        self._digests = asyncio.create_task(off_loop(lambda: range_digests(self._values, cuts), cuts[-1]))
        if self._code:
            await self._digests  # hashing must not count as time on the link
        await self._pool.move(self, self._spans)

    async def _coded(self) -> bytes:
        """Return the quantized bytes; empty if the buffer is sent as it is. A buffer is never quantized twice."""
        action = self._action
        kept = self._codes.get(action.fragment)
        if kept is None or kept.seq < action.seq:
            data = b"" if action.bits == PLAIN else await off_loop(self._quantize, self._grid.cuts[-1])
            kept = self._codes[action.fragment] = _Code(action.seq, data)
        return kept.data if kept.seq == action.seq else b""

    def _quantize(self) -> bytes:
        grid = self._grid
        codes = []
        for index, found in enumerate(grid.ranges):
            coded = encode_range(self._values[grid.bytes_of(index)], None, found, self._action.bits)
            with self._writing:
                if coded is None or self.result == "unwanted":
                    return b""
                code, self._values[grid.bytes_of(index)] = coded
            codes.append(code)
        return b"".join(codes) if sum(map(len, codes)) < grid.cuts[-1] else b""

    async def request(self, start: int, stop: int) -> Request:
        data: Sliced = memoryview(self._code) if self._code else self._values
        seal = b"".join(await self._digests) if stop >= self._spans[-1][1] else b""
        return self._piece(start, Chunk(memoryview(data[start:stop])), seal)

    def _piece(self, start: int, chunk: Chunk, seal: bytes) -> Request:
        action = self._action
        piece = UploadPiece(action.fragment, action.seq, action.admission, start, chunk, seal, len(self._code))
        return Request(upload=piece)

    def requested(self) -> None:
        self._send(UploadSent(self._action.fragment, self._action.seq, *self.rate(), self._action.shard))

    def rate(self) -> tuple[int, int]:
        """Return (bytes, duration in ns) of the whole upload at the measured rate; (0, 0) if the rate is unknown."""
        takes_ns = self._pool.flow.takes_ns(self._size_bytes)
        return self._size_bytes if takes_ns else 0, takes_ns

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        self._buffers.moved(stop - start)
        self._state_of(answer)

    def _state_of(self, answer: Answer) -> UploadState:
        """Return the state of an upload that must continue. Raises _SettledError for any other."""
        state = answer.upload
        if state is None:
            raise WireError("protocol error: the syncer's reply to an upload lacks UploadState")
        if not (state.complete or state.held or state.unwanted):
            return state
        if self.result == "broken":
            self.result = "ok" if state.complete else "held" if state.held else "unwanted"
        raise _SettledError


class Uploads:
    """Uploads to one shard. grids, exact_grids: see `Downloads`. send: reports that the next upload may begin."""

    def __init__(
        self,
        pool: ConnectionPool,
        buffers: Buffers,
        grids: Sequence[Grid],
        exact_grids: Sequence[Grid],
        send: Callable[[UploadSent], None],
    ) -> None:
        self.pool = pool
        self._buffers = buffers
        self._grids = grids
        self._send = send
        self._exact_grids = exact_grids
        self._codes: dict[int, _Code] = {}
        self._running: dict[tuple[int, int], _Upload] = {}

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send the shard's part of a fragment's upload buffer."""
        key = (action.fragment, action.seq)
        grid = (self._exact_grids if action.exact else self._grids)[action.fragment]
        upload = self._running[key] = _Upload(action, self.pool, self._buffers, grid, self._send, self._codes)
        with contextlib.suppress(_SettledError, WireError, asyncio.CancelledError):
            await upload.task
        if self._running.get(key) is upload:
            del self._running[key]
        return UploadEnded(*key, upload.result, *upload.rate(), action.shard)

    def begin_session(self) -> None:
        """Forget all codes, because a new session numbers its contributions from 1."""
        self._codes = {}

    def stop(self, fragment: int, seq: int) -> None:
        """End the upload if it is running. Its result is then `unwanted`."""
        if upload := self._running.get((fragment, seq)):
            upload.stop()
