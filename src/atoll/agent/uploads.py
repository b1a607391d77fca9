"""Uploads to one shard, resumed after a broken connection."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Sequence

from atoll.agent.buffers import Buffers, off_loop
from atoll.agent.machine.events import StartUpload, UploadEnded, UploadSent
from atoll.network.pool import ConnectionPool
from atoll.protocol import int4
from atoll.protocol.bulk_messages import Answer, Chunk, Request, UploadPiece, UploadState
from atoll.protocol.validation import WireError
from atoll.tensors.hashing import range_digests
from atoll.tensors.ranges import Grid, packed_size


class _SettledError(Exception):
    """The shard needs no more pieces: the upload is complete, held or unwanted."""


class _Upload:
    """One attempt to send a buffer. packed: whether it travels as int4."""

    def __init__(
        self,
        action: StartUpload,
        pool: ConnectionPool,
        buffers: Buffers,
        grid: Grid,
        send: Callable[[UploadSent], None],
        *,
        packed: bool,
    ) -> None:
        self._action, self._pool, self._buffers, self._grid = action, pool, buffers, grid
        self._send, self._packed = send, packed
        self._data = buffers.upload(action.fragment)
        self._spans: Sequence[tuple[int, int]] = [(0, grid.cuts[-1])]
        self._writing = threading.Lock()
        """Held while a range of the buffer is changed. After a stop, the learner writes there."""
        self.result = "broken"
        self.moved_bytes = 0
        self.task = asyncio.create_task(self._run())

    def stop(self) -> None:
        with self._writing:
            self.result = "unwanted"
        self.task.cancel()

    async def _run(self) -> None:
        size_bytes = self._grid.cuts[-1]
        if self._action.again:
            # Ask first: a contribution that has arrived completely may already be merged, and its buffer reused.
            self._spans = self._state_of(await self._pool.ask(self._piece(0, Chunk(), b""))).missing
            if not all(start < stop <= size_bytes for start, stop in self._spans):
                raise WireError(f"the shard misses bytes outside the {size_bytes} of the upload")
        if self._packed:
            await off_loop(self._coarsen, size_bytes)
        self._digests = asyncio.create_task(off_loop(lambda: range_digests(self._data, self._grid.cuts), size_bytes))
        await self._pool.move(self, self._spans)

    def _coarsen(self) -> None:
        for index in range(len(self._grid)):
            with self._writing:
                if self.result == "unwanted":
                    return
                int4.coarsen(self._data, self._grid, index)

    async def request(self, start: int, stop: int) -> tuple[Request, int]:
        if self._packed:
            stop = int4.end_after(self._grid, stop)
            chunk = Chunk(memoryview(int4.pack(self._data, self._grid, start, stop)), int4.INT4)
        else:
            chunk = Chunk(memoryview(self._data[start:stop]))
        seal = b"".join(await self._digests) if stop >= self._spans[-1][1] else b""
        return self._piece(start, chunk, seal), stop

    def _piece(self, start: int, chunk: Chunk, seal: bytes) -> Request:
        action = self._action
        return Request(upload=UploadPiece(action.fragment, action.seq, action.admission, start, chunk, seal))

    def requested(self) -> None:
        """Report the link's rate as the time of a whole upload. No bytes: the rate is not known yet."""
        action, size_bytes = self._action, self._grid.cuts[-1]
        takes_ns = self._pool.flow.takes_ns(size_bytes)
        sent_bytes = self._on_wire(0, size_bytes) if takes_ns else 0
        self._send(UploadSent(action.fragment, action.seq, sent_bytes, takes_ns, action.shard))

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        self.moved_bytes += self._on_wire(start, stop)
        self._buffers.moved(self._on_wire(start, stop))
        self._state_of(answer)

    def _state_of(self, answer: Answer) -> UploadState:
        """Return the state of an upload that must continue. Raises _SettledError for any other."""
        state = answer.upload
        if state is None:
            raise WireError("the answer to an upload has no state")
        if not (state.complete or state.held or state.unwanted):
            return state
        if self.result == "broken":
            self.result = "ok" if state.complete else "held" if state.held else "unwanted"
        raise _SettledError

    def _on_wire(self, start: int, stop: int) -> int:
        return packed_size(self._grid, start, stop) if self._packed else stop - start


class Uploads:
    """Uploads to one shard. grids: of every fragment's payload. send: is called when the next upload may begin."""

    def __init__(
        self,
        pool: ConnectionPool,
        buffers: Buffers,
        grids: Sequence[Grid],
        send: Callable[[UploadSent], None],
        codec: str = "none",
    ) -> None:
        self.pool = pool
        self._buffers, self._grids, self._send, self._codec = buffers, grids, send, codec
        self._running: dict[tuple[int, int], _Upload] = {}

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send the shard's part of a fragment's upload buffer. Version 0 (seq 0) is never compressed."""
        key, begun_ns = (action.fragment, action.seq), time.monotonic_ns()
        grid, packed = self._grids[action.fragment], self._codec != "none" and action.seq > 0
        upload = self._running[key] = _Upload(action, self.pool, self._buffers, grid, self._send, packed=packed)
        with contextlib.suppress(_SettledError, WireError, asyncio.CancelledError):
            await upload.task
        if self._running.get(key) is upload:
            del self._running[key]
        return UploadEnded(*key, upload.result, upload.moved_bytes, time.monotonic_ns() - begun_ns, action.shard)

    def stop(self, fragment: int, seq: int) -> None:
        """End the upload if it is running. Its result is then `unwanted`."""
        if upload := self._running.get((fragment, seq)):
            upload.stop()
