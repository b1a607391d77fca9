"""The uploads and downloads of a simulated agent."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from atoll.agent.machine.events import (
    AgentEvent,
    DownloadEnded,
    DownloadRequested,
    StartDownload,
    StartUpload,
    StopUpload,
    UploadEnded,
    UploadResult,
    UploadSent,
)
from atoll.protocol.messages import ContributionId, Merged, SessionId, Version
from simulator.environment import Environment
from simulator.learner import SharedBuffers
from simulator.links import Bulk, Rate, Transfer
from simulator.shard import Published, SimShard
from simulator.specs import LearnerSpec


class Owner(Protocol):
    """The simulated agent, as its transfers use it."""

    spec: LearnerSpec
    alive: bool
    session: SessionId | None
    bulk: Bulk
    buffers: SharedBuffers

    def feed(self, event: AgentEvent, /) -> None: ...


@dataclass(slots=True)
class _Download:
    """The download of one fragment."""

    action: StartDownload
    session: SessionId
    rates: list[Rate]
    parts: dict[int, Published | None] = field(default_factory=dict)
    """The answer of each shard; None if it cannot serve the fragment."""
    is_over: bool = False


class SimTransfers:
    """Moves an agent's bytes over simulated links, and feeds the results to it."""

    def __init__(self, world: Environment, agent: Owner, shards: list[SimShard]) -> None:
        self._world = world
        self._agent = agent
        self._shards = shards
        self._latency_ns = agent.spec.latency_ns
        chance = random.Random(f"{world.seed}/{agent.spec.name}/link")
        jitter = partial(chance.uniform, 1 - agent.spec.link_jitter, 1 + agent.spec.link_jitter)
        self.up_rate = Rate(agent.spec.up_bytes_per_s, jitter)
        self.down_rate = Rate(agent.spec.down_bytes_per_s, jitter)
        self._sending: dict[tuple[int, int, int], Transfer] = {}
        """Unanswered uploads by shard, fragment and seq."""
        self._fetching: list[Transfer] = []
        self._versions: dict[int, Version] = {}
        """The version of each fragment that the agent holds, which is the base for downloading differences."""
        if agent.spec.holds_version_0:
            self._versions = dict.fromkeys(range(world.config.fragments), Version(1, 0))

    def shard_died(self, shard: int) -> None:
        """Break unanswered uploads to this shard, and all downloads."""
        for (receiver, _, _), transfer in list(self._sending.items()):
            if receiver == shard:
                self._break(transfer)
        for transfer in self._fetching:
            self._break(transfer)

    def _break(self, transfer: Transfer) -> None:
        transfer.broken = True
        self._world.clock.call_after(0, lambda: self._agent.bulk.stop(transfer))

    # ------------------------------------------------------------ uploads

    def start_upload(self, action: StartUpload) -> None:
        """Send one shard's part of a fragment."""
        agent = self._agent
        assert agent.session is not None
        self._world.checkers.transfers.upload_begins(agent, action)
        shard = self._shards[action.shard]
        key = ContributionId(agent.session, action.fragment, action.seq)
        rates = [self.up_rate, *self._world.site_rates(agent.spec, up=True)]
        size_bytes = shard.part_bytes(self._world.wire_bytes(action.fragment, action.bits))
        if action.again and shard.has(key):
            size_bytes = 0
        transfer = Transfer(size_bytes, rates, partial(self._on_sent, action, key, self._world.clock.now_ns))
        self._sending[_upload_key(action)] = transfer
        if shard.alive:
            agent.bulk.start(transfer)
        else:
            self._break(transfer)

    def stop_upload(self, action: StopUpload) -> None:
        """Cancel an upload immediately, wherever its bytes are."""
        transfer = self._sending.get(_upload_key(action))
        if transfer is not None:
            self._agent.bulk.stop(transfer)

    def _on_sent(self, action: StartUpload, key: ContributionId, began_ns: int, transfer: Transfer) -> None:
        """Deliver the bytes to the shard once the last of them has left, unless the transfer has failed."""
        answer = partial(self._end_upload, action, transfer)
        if transfer.broken:
            answer("broken")
            return
        if transfer.stopped:
            answer("unwanted")
            return
        buffers = self._agent.buffers
        payload = (buffers.copies if action.anchor else buffers.uploads).get(action.fragment)
        shard = self._shards[action.shard]

        def arrive() -> None:
            if self._sending.get(_upload_key(action)) is transfer:
                shard.upload_arrived(key, payload, action.admission, answer)

        clock = self._world.clock
        clock.call_after(self._latency_ns, lambda: shard.when_awake(arrive))
        sent_ns = max(clock.now_ns - began_ns, 1)
        self._agent.feed(UploadSent(action.fragment, action.seq, transfer.moved_bytes, sent_ns, action.shard))

    def _end_upload(self, action: StartUpload, transfer: Transfer, result: str) -> None:
        """Report an upload's result to the agent, once. The duration of a partial upload is scaled to its full size."""
        if self._sending.get(_upload_key(action)) is not transfer:
            return
        del self._sending[_upload_key(action)]
        size_bytes = transfer.total_bytes if transfer.begun_bytes else 0
        takes_ns = int(transfer.busy_ns * size_bytes / max(1, transfer.begun_bytes))
        ended = UploadEnded(action.fragment, action.seq, UploadResult(result), size_bytes, takes_ns, action.shard)
        self._world.clock.call_after(self._latency_ns, lambda: self._agent.feed(ended))

    # ------------------------------------------------------------ downloads

    def start_download(self, action: StartDownload) -> None:
        """Request a fragment from all shards, and again from those that return an older version than others."""
        agent = self._agent
        assert agent.session is not None
        self._world.checkers.transfers.download_begins(agent, action.fragment)
        download = _Download(action, agent.session, [self.down_rate, *self._world.site_rates(agent.spec, up=False)])
        # Short downloads follow each other without a gap. A long one must end first, or the two would share the link.
        has_previous = self._versions.get(action.fragment, action.version).n + 1 == action.version.n
        expected_bytes = action.coded_bytes if has_previous and action.coded_bytes else action.size_bytes
        takes_ns = max(rate.chunk_ns(expected_bytes) for rate in download.rates)
        if takes_ns < self._latency_ns:
            self._world.clock.call_after(takes_ns, partial(self._allow_next_download, download))
        self._request(download, list(range(len(self._shards))), action.version)

    def _allow_next_download(self, download: _Download) -> None:
        if not download.is_over:
            self._agent.feed(DownloadRequested(download.action.fragment))

    def _request(self, download: _Download, numbers: list[int], version: Version) -> None:
        for number in numbers:
            download.parts.pop(number, None)
        for number in numbers:
            shard = self._shards[number]
            serve = partial(shard.serve, download.action.fragment, version, partial(self._on_part, download, number))
            self._world.clock.call_after(self._latency_ns, partial(shard.when_awake, serve))

    def _on_part(self, download: _Download, shard: int, published: Published | None) -> None:
        """Record a shard's answer. Start the transfer once all shards offer the same version."""
        download.parts[shard] = published
        if len(download.parts) < len(self._shards):
            return
        served = {number: part for number, part in download.parts.items() if part is not None}
        if len(served) < len(self._shards):
            self._fail_download(download)
            return
        newest = max(part.version for part in served.values())
        older = [number for number, part in served.items() if part.version < newest]
        if older:
            self._request(download, older, newest)
        elif self._agent.alive:
            action = download.action
            payloads = {part.payload for part in served.values()}
            assert len(payloads) == 1, f"parts of fragment {action.fragment} do not fit"
            held = self._versions.get(action.fragment)
            size_bytes = max(part.download_bytes(held, action.size_bytes) for part in served.values())
            transfer = Transfer(size_bytes, download.rates, partial(self._on_fetched, download))
            self._fetching.append(transfer)
            self._agent.bulk.start(transfer)

    def _on_fetched(self, download: _Download, transfer: Transfer) -> None:
        if transfer not in self._fetching:
            return
        self._fetching.remove(transfer)
        if transfer.broken:
            self._fail_download(download)
            return
        action = download.action
        hash_ok = self._world.download_is_whole()
        newest = download.parts[0]
        assert newest is not None
        self._agent.buffers.inboxes[action.inbox] = newest.payload
        self._versions[action.fragment] = newest.version if hash_ok else Version(0, 0)
        merged = newest.merged_for(download.session)
        ended = DownloadEnded(
            action.fragment, action.inbox, newest.version, newest.slot, merged, hash_ok, transfer.bytes_per_s
        )
        self._end_download(download, ended)
        self._allow_next_download(download)

    def _fail_download(self, download: _Download) -> None:
        action = download.action
        self._end_download(download, DownloadEnded(action.fragment, action.inbox, None, 0, Merged(), True))

    def _end_download(self, download: _Download, event: DownloadEnded) -> None:
        def deliver() -> None:
            download.is_over = True
            self._agent.feed(event)

        self._world.clock.call_after(self._latency_ns, deliver)


def _upload_key(action: StartUpload | StopUpload) -> tuple[int, int, int]:
    return action.shard, action.fragment, action.seq
