"""The transfers with one shard."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from atoll.agent.buffers import Buffers, PartBuffers
from atoll.agent.downloads import Downloads
from atoll.agent.machine.events import DownloadEnded, StartDownload, StartUpload, StopUpload, UploadEnded, UploadSent
from atoll.agent.uploads import Uploads
from atoll.network.endpoint import Endpoint
from atoll.network.pool import ConnectionPool
from atoll.protocol.bulk_messages import CONNECTIONS_MAX
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import SharedMemory
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import Grid, grids
from atoll.tensors.shard_parts import parts_of


class ShardLink(Protocol):
    """Works in this process (`LocalLink`), or in a transfer process (transfer/)."""

    @property
    def unreachable(self) -> str:
        """Why the shard cannot be reached; empty if it can."""

    def connect(self, endpoint: Endpoint | None, opening: bytes) -> None:
        """As `ConnectionPool.set_endpoint`, for both directions."""

    def begin_session(self) -> None:
        """As `Uploads.begin_session`."""

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send the shard its part of an upload buffer."""

    def stop_upload(self, action: StopUpload) -> None:
        """End the upload if it is running. Once this returns, it no longer writes to its buffer."""

    async def download(self, action: StartDownload, requested: Callable[[], None]) -> DownloadEnded:
        """As `Downloads.download`."""

    def forget_partial(self, inbox: int) -> None:
        """As `Downloads.forget_partial`."""


class LocalLink:
    """A `ShardLink` on this event loop. own: the grids of the shard's parts, in the run's format and in fp32."""

    def __init__(
        self, buffers: Buffers, own: list[tuple[Grid, ...]], config: RunConfig, send: Callable[[UploadSent], None]
    ) -> None:
        most = max(1, CONNECTIONS_MAX // config.shards)
        # Each direction has its own pool, or the answer to an upload would wait behind a download.
        self._uploads = Uploads(ConnectionPool(most=most), buffers, own[0], own[1], send)
        self._downloads = Downloads(ConnectionPool(most=most), buffers, own[0], own[1], config)

    @property
    def unreachable(self) -> str:
        return self._downloads.pool.unreachable and self._uploads.pool.unreachable

    def connect(self, endpoint: Endpoint | None, opening: bytes) -> None:
        self._uploads.pool.set_endpoint(endpoint, opening)
        self._downloads.pool.set_endpoint(endpoint, opening)

    def begin_session(self) -> None:
        self._uploads.begin_session()

    async def upload(self, action: StartUpload) -> UploadEnded:
        return await self._uploads.upload(action)

    def stop_upload(self, action: StopUpload) -> None:
        self._uploads.stop(action.fragment, action.seq)

    async def download(self, action: StartDownload, requested: Callable[[], None]) -> DownloadEnded:
        return await self._downloads.download(action, requested)

    def forget_partial(self, inbox: int) -> None:
        self._downloads.forget_partial(inbox)


def local_links(
    shards: Iterable[int], memory: SharedMemory, layout: Layout, config: RunConfig, send: Callable[[UploadSent], None]
) -> dict[int, LocalLink]:
    """Return links to these shards."""
    payloads = (config.payload, "fp32")
    parts = parts_of(layout, config.shards)
    links = {}
    whole = [grids(layout.fragments, payload) for payload in payloads]
    for shard in shards:
        buffers = Buffers(memory) if config.shards == 1 else PartBuffers(memory, parts[shard], *whole)
        links[shard] = LocalLink(buffers, [grids(parts[shard], payload) for payload in payloads], config, send)
    return links
