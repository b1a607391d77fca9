"""A real bulk service, and an agent's uploads and downloads over several connections to it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import grpc
import numpy as np

from atoll.agent.downloads import Downloads
from atoll.agent.machine.events import DownloadEnded, StartDownload
from atoll.agent.uploads import Uploads
from atoll.common.thread_pool import ThreadPool
from atoll.network.endpoint import Endpoint
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import OpenTransfer
from atoll.protocol.channel import CONTROL_OPTIONS
from atoll.protocol.codec import encode
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.protocol.ticket import Access
from atoll.syncer.shard.arrivals import Arrival, InspectedRange
from atoll.syncer.shard.bulk_service import BulkService
from atoll.syncer.shard.versions import Published
from atoll.tensors.hashing import identity, range_digests
from atoll.tensors.layout import BUFFER, TensorSpec, make_layout
from atoll.tensors.ranges import Grid

SPECS = [TensorSpec(f"t{i}", (n,), "float32") for i, n in enumerate((900_001, 300_000, 5))]
FRAGMENT = make_layout([*SPECS, TensorSpec("u", (1000,), "float32", kind=BUFFER)], 1).fragments[0]
GRID = Grid(FRAGMENT, "bf16")
EXACT = Grid(FRAGMENT, "fp32")
SIZE = GRID.cuts[-1]
VALUES = np.random.default_rng(0).integers(0, 0x3F00, SIZE // 2, dtype=np.uint16)
SESSION = SessionId("a", 1)


class Rig:
    """Connects an agent's transfers to a bulk service. `data` stands in for both the upload buffer and the inbox."""

    def __init__(self, threads: ThreadPool, connections: int) -> None:
        self.complete: list[tuple[Arrival, Sequence[InspectedRange]]] = []
        self.service = BulkService("r", threads, lambda *found: self.complete.append(found), lambda session: None)
        self.service.sessions.opened(SESSION)
        self.data = bytearray(VALUES.tobytes())
        self.moved_bytes = 0
        self.midway: Callable[[], None] | None = None
        """Called once, when a thirty-second of a fragment's bytes have moved."""
        self.pool = ConnectionPool()
        self.address = ""
        self.pool.flow.connections.wanted = connections
        buffers: Any = self
        self.uploads = Uploads(self.pool, buffers, [GRID], [EXACT], lambda event: None)
        self.downloads = Downloads(self.pool, buffers, [GRID], [EXACT], RunConfig(run_id="r", fragments=1, interval=1))

    def reconnect(self) -> None:
        self.pool.set_endpoint(Endpoint(Access(self.address)), encode(OpenTransfer("r", SESSION)))

    def upload(self, fragment: int) -> memoryview:
        return memoryview(self.data)

    def inbox(self, inbox: int, fragment: int, size_bytes: int, *, exact: bool) -> memoryview:
        return memoryview(self.data)

    def count_moved(self, size_bytes: int) -> None:
        self.moved_bytes += size_bytes
        if self.midway is not None and self.moved_bytes > SIZE / 32:
            midway = self.midway
            self.midway = None
            midway()

    def accept(self, seq: int) -> ContributionId:
        key = ContributionId(SESSION, 0, seq)
        self.service.uploads.accept(Arrival(key, None, GRID, "bf16"))
        return key

    def publish(self, n: int) -> None:
        """Publish version n, which differs a little from the one before."""
        data = (VALUES + np.uint16(n)).data.cast("B")
        digests = range_digests(data, GRID.cuts)
        self.service.updates.publish(0, Published(Version(1, n), n, data, identity(digests), b"".join(digests), {}))

    async def download(self, n: int) -> DownloadEnded:
        return await self.downloads.download(StartDownload(0, Version(1, n), 0, SIZE), lambda: None)

    async def fetch(self, n: int) -> int:
        """Download version n, and return how many bytes that took."""
        before = self.moved_bytes
        ended = await self.download(n)
        assert (ended.hash_ok, ended.version) == (True, Version(1, n))
        assert self.data == (VALUES + np.uint16(n)).tobytes()
        return self.moved_bytes - before


def served(scenario: Callable[[Rig], Awaitable[None]], connections: int = 3) -> None:
    """Run a scenario against a new bulk service."""

    async def run() -> None:
        threads = ThreadPool(2)
        server = grpc.aio.server(options=CONTROL_OPTIONS)
        rig = Rig(threads, connections)
        server.add_generic_rpc_handlers((rig.service.handlers(),))
        rig.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        rig.reconnect()
        try:
            await asyncio.wait_for(scenario(rig), 60)
        finally:
            rig.pool.set_endpoint(None)
            await server.stop(None)
            threads.close()

    asyncio.run(run())
