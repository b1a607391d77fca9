"""All uploads and downloads, with one shard or with several at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from atoll.agent.buffers import off_loop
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
from atoll.agent.shard_link import ShardLink, local_links
from atoll.agent.transfer.client import RemoteLink, TransferProcess, shards_by_process
from atoll.agent.transfer.messages import Begin
from atoll.common.cores import usable_cores
from atoll.errors import RunError
from atoll.network.endpoint import Endpoint
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Merged
from atoll.protocol.shared_memory import SharedMemory
from atoll.protocol.validation import WireError
from atoll.tensors.codec import refill
from atoll.tensors.layout import Layout
from atoll.tensors.shard_parts import holders_of, parts_of


class Bulk:
    """Transfers with all shards. send: receives the progress of transfers. fail: as for `TransferProcess`."""

    def __init__(
        self,
        memory: SharedMemory,
        layout: Layout,
        config: RunConfig,
        send: Callable[[UploadSent | DownloadRequested], None],
        fail: Callable[[RunError], None],
    ) -> None:
        parts = parts_of(layout, config.shards)
        self._memory = memory
        self._layout = layout
        self._payload = config.payload
        self._send = send
        self._holders = [holders_of(parts, fragment) for fragment in range(len(layout.fragments))]
        self._addresses = [""] * config.shards
        self.processes: list[TransferProcess] = []
        self._links: dict[int, ShardLink] = {}
        for number, shards in enumerate(
            shards_by_process(sum(layout.fragment_sizes), config.shards, usable_cores()), 1
        ):
            begin = Begin(number, list(shards), tuple(layout.tensors()), config.to_dict())
            self.processes.append(process := TransferProcess(begin, memory, send, fail))
            self._links |= {shard: RemoteLink(process, shard) for shard in shards}
        if not self.processes:
            self._links |= local_links(range(config.shards), memory, layout, config, send)

    def set_endpoints(self, endpoints: Sequence[Endpoint | None], opening: bytes = b"") -> None:
        """Connect to the shards whose address has changed. None: the shard is away. opening: the OpenTransfer."""
        if len(endpoints) != len(self._addresses):
            raise WireError(f"the run has {len(self._addresses)} shards, not {len(endpoints)}")
        for number, endpoint in enumerate(endpoints):
            address = "" if endpoint is None else endpoint.address
            if address != self._addresses[number]:
                self._addresses[number] = address
                self._links[number].connect(endpoint, opening)

    def disconnect(self) -> None:
        """Close all connections. Running transfers break, and are resumed later."""
        self.set_endpoints([None] * len(self._addresses))

    @property
    def trouble(self) -> tuple[str, str]:
        """The address of a shard that cannot be reached, and why; empty if all can be reached."""
        for number, address in enumerate(self._addresses):
            if address and (reason := self._links[number].unreachable):
                return address, reason
        return "", ""

    # ------------------------------------------------------------ uploads

    async def upload(self, action: StartUpload) -> UploadEnded:
        """Send a shard its part of an upload buffer."""
        if action.shard not in self._holders[action.fragment]:
            return UploadEnded(action.fragment, action.seq, "ok", 0, 1, action.shard)
        return await self._links[action.shard].upload(action)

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
        for link in self._links.values():
            link.begin_session()

    def stop_upload(self, action: StopUpload) -> None:
        """End the upload if it is running. Its result is then `unwanted`."""
        self._links[action.shard].stop_upload(action)

    # ------------------------------------------------------------ downloads

    async def download(self, action: StartDownload) -> DownloadEnded:
        """Fetch all parts of the newest version. Shards that serve an older one than others are asked again."""
        holders = self._holders[action.fragment]
        for number, link in self._links.items():
            if number not in holders:
                link.forget_partial(action.inbox)
        found: dict[int, DownloadEnded] = {}
        wanted = action.version
        unrequested = set(holders)

        def requested(number: int) -> None:
            if unrequested == {number}:
                self._send(DownloadRequested(action.fragment))
            unrequested.discard(number)

        while True:
            asked = [number for number in holders if number not in found or found[number].version != wanted]
            newest = replace(action, version=wanted)
            parts = await asyncio.gather(*(self._links[n].download(newest, partial(requested, n)) for n in asked))
            found |= zip(asked, parts, strict=True)
            ended = [found[number] for number in holders]
            versions = [each.version for each in ended if each.version is not None]
            if len(versions) < len(ended) or not all(each.hash_ok for each in ended):
                return DownloadEnded(action.fragment, action.inbox, None, 0, Merged(), False)
            wanted = max(versions)
            if set(versions) == {wanted}:
                return replace(ended[0], bytes_per_s=sum(each.bytes_per_s for each in ended))
