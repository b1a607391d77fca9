"""All uploads and downloads, with one shard or with several at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from atoll.agent.buffers import Buffers, PartBuffers, off_loop
from atoll.agent.downloads import Downloads
from atoll.agent.machine.events import (
    DownloadEnded,
    DownloadRequested,
    Refill,
    Refilled,
    StartDownload,
    StartUpload,
    StopUpload,
    UploadEnded,
    UploadSent,
)
from atoll.agent.uploads import Uploads
from atoll.network.endpoint import Endpoint
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import CONNECTIONS_MAX
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Merged
from atoll.protocol.shared_memory import SharedMemory
from atoll.protocol.validation import WireError
from atoll.tensors.codec import refill
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import grids
from atoll.tensors.shard_parts import holders_of, parts_of


class Bulk:
    """Transfers with all shards. send: receives the progress of transfers."""

    def __init__(
        self,
        memory: SharedMemory,
        layout: Layout,
        config: RunConfig,
        send: Callable[[UploadSent | DownloadRequested], None],
    ) -> None:
        usual, exact = (grids(layout.fragments, payload) for payload in (config.payload, "fp32"))
        parts, most = parts_of(layout, config.shards), max(1, CONNECTIONS_MAX // config.shards)
        self._memory, self._layout, self._payload = memory, layout, config.payload
        self._send = send
        self._holders = [holders_of(parts, fragment) for fragment in range(len(layout.fragments))]
        self._addresses = [""] * config.shards
        self._uploads: list[Uploads] = []
        self._downloads: list[Downloads] = []
        for row in parts:
            buffers = Buffers(memory) if config.shards == 1 else PartBuffers(memory, row, usual, exact)
            own = grids(row, config.payload), grids(row, "fp32")
            # Each direction has its own pool, or the answer to an upload would wait behind a download.
            self._uploads.append(Uploads(ConnectionPool(most=most), buffers, *own, send))
            self._downloads.append(Downloads(ConnectionPool(most=most), buffers, *own, config))

    def set_endpoints(self, endpoints: Sequence[Endpoint | None], opening: bytes = b"") -> None:
        """Connect to the shards whose address has changed. None: the shard is away. opening: the OpenTransfer."""
        if len(endpoints) != len(self._addresses):
            raise WireError(f"the run has {len(self._addresses)} shards, not {len(endpoints)}")
        for number, endpoint in enumerate(endpoints):
            address = "" if endpoint is None else endpoint.address
            if address != self._addresses[number]:
                self._addresses[number] = address
                self._uploads[number].pool.set_endpoint(endpoint, opening)
                self._downloads[number].pool.set_endpoint(endpoint, opening)

    def disconnect(self) -> None:
        """Close all connections. Running transfers break, and are resumed later."""
        self.set_endpoints([None] * len(self._addresses))

    @property
    def trouble(self) -> tuple[str, str]:
        """The address of a shard that cannot be reached, and why; empty if all can be reached."""
        for address, up, down in zip(self._addresses, self._uploads, self._downloads, strict=True):
            if address and up.pool.unreachable and down.pool.unreachable:
                return address, up.pool.unreachable
        return "", ""

    # ------------------------------------------------------------ uploads

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send a shard its part of an upload buffer."""
        if action.shard not in self._holders[action.fragment]:
            return UploadEnded(action.fragment, action.seq, "ok", 0, 1, action.shard)
        return await self._uploads[action.shard].upload(action)

    async def refill(self, action: Refill) -> Refilled:
        """Move a fragment's last capture into its upload buffer."""
        buffers = (self._memory.outgoing(action.fragment, spare=spare) for spare in (False, True))
        upload, spare = (np.frombuffer(buffer, dtype=np.uint8) for buffer in buffers)
        fragment = self._layout.fragments[action.fragment]
        await off_loop(
            lambda: refill(upload, spare, fragment, self._payload, subtract=action.subtract_sent), len(spare)
        )
        return Refilled(action.fragment)

    def begin_session(self) -> None:
        for shard in self._uploads:
            shard.begin_session()

    def stop_upload(self, action: StopUpload) -> None:
        """End the upload if it is running. Its result is then `unwanted`."""
        self._uploads[action.shard].stop(action.fragment, action.seq)

    # ------------------------------------------------------------ downloads

    async def download(self, action: StartDownload) -> DownloadEnded:
        """Fetch all parts of the newest version. Shards that serve an older one than others are asked again."""
        holders = self._holders[action.fragment]
        for number, shard in enumerate(self._downloads):
            if number not in holders:
                shard.forget_partial(action.inbox)
        found: dict[int, DownloadEnded] = {}
        wanted, unrequested = action.version, set(holders)

        def requested(number: int) -> None:
            if unrequested == {number}:
                self._send(DownloadRequested(action.fragment))
            unrequested.discard(number)

        while True:
            asked = [number for number in holders if number not in found or found[number].version != wanted]
            newest = replace(action, version=wanted)
            parts = await asyncio.gather(*(self._downloads[n].download(newest, partial(requested, n)) for n in asked))
            found |= zip(asked, parts, strict=True)
            ended = [found[number] for number in holders]
            versions = [each.version for each in ended if each.version is not None]
            if len(versions) < len(ended) or not all(each.hash_ok for each in ended):
                return DownloadEnded(action.fragment, action.inbox, None, 0, Merged(), False)
            wanted = max(versions)
            if set(versions) == {wanted}:
                return replace(ended[0], bytes_per_s=sum(each.bytes_per_s for each in ended))
