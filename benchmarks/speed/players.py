"""Stand-ins for learners: they speak the protocol, and train nothing. Many of them fit into one process.

Each uploads the same bytes for every slot, as soon as the slot before it has closed, and fetches every update. So
slots go as fast as the syncer and the wire allow.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import psutil

from atoll.network.endpoint import Endpoint
from atoll.network.pool import ConnectionPool
from atoll.protocol import codec
from atoll.protocol.bulk_messages import (
    Answer,
    Chunk,
    DownloadPiece,
    OpenTransfer,
    Request,
    UploadPiece,
    UploadState,
)
from atoll.protocol.channel import CONTROL, CONTROL_OPTIONS
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import (
    Admitted,
    Announce,
    Counters,
    Heartbeat,
    Hello,
    Outcome,
    Pace,
    Report,
    SeedRequest,
    SessionId,
    UpdateReady,
    Version,
    Welcome,
)
from atoll.protocol.ticket import access_to
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.tensors.bf16 import to_payload
from atoll.tensors.hashing import range_digests
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import grids

TOKENS = 100
"""Tokens per step."""
HEARTBEAT_INTERVAL_S = 0.4
CLOSING_S = 0.2
"""Time for gRPC to report the end of the pools' streams, which it cannot do once the loop is closed."""


class Player:
    """A stand-in learner. Each contribution is a prefix of `payload`, which must fit the largest fragment."""

    def __init__(self, name: str, ticket: str, layout: Layout, payload: memoryview, seals: dict[int, bytes]) -> None:
        self.name = name
        self.layout = layout
        self._access = access_to(ticket)
        self._up = ConnectionPool()
        self._down = ConnectionPool()
        self._payload = payload
        self._seals = seals
        self._outbox: asyncio.Queue[Any] = asyncio.Queue()
        self._anchors: dict[int, Version] = {}
        self._fetching = asyncio.Lock()
        self._open: dict[int, int] = {}
        """Sequence number of each fragment's contribution that has no outcome yet."""
        self._captured = [0] * len(layout.fragments)
        self._seq = self._steps = self._next_slot = 0
        self.closed = 0
        """Newest slot that has closed."""
        self._sending = False
        self.moved_bytes = 0

    async def play(self, slots: int) -> None:
        """Take part in the run until `slots` slots have closed."""
        endpoint = Endpoint(self._access)
        async with await endpoint.channel(CONTROL_OPTIONS) as channel:
            call = channel.stream_stream(f"/{CONTROL}/Session")(metadata=endpoint.metadata)
            hello = Hello(PROTOCOL_VERSION, "", self.name, 0, self.layout.fingerprint, self.layout.tensors())
            await call.write(codec.seal([hello]))
            writer = asyncio.create_task(self._write(call))
            beats = asyncio.create_task(self._send_heartbeats())
            tasks: set[asyncio.Task[None]] = set()
            while self.closed < slots and (data := await call.read()) is not grpc.aio.EOF:
                for kind, body in codec.unseal(data):
                    task = asyncio.create_task(self._receive(codec.FROM_SYNCER.read(kind, body, len(self._captured))))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
            for task in (writer, beats, *tasks):
                task.cancel()

    def _connect(self, pool: ConnectionPool) -> None:
        pool.set_endpoint(Endpoint(self._access), codec.encode(OpenTransfer(self._config.run_id, self._session)))

    async def _write(self, call: Any) -> None:
        while True:
            await call.write(codec.seal([await self._outbox.get()]))

    async def _send_heartbeats(self) -> None:
        while True:
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            # A player steps only when a slot closes, so it always reports that it is waiting.
            self._outbox.put_nowait(Heartbeat(self._steps, True, self.moved_bytes))

    async def _receive(self, message: Any) -> None:
        match message:
            case Welcome():
                self._config = RunConfig.from_dict(dict(message.settings))
                self._session = SessionId(self.name, message.generation)
                self._connect(self._up)
                self._connect(self._down)
            case SeedRequest():
                for fragment in range(len(self._captured)):
                    await self._upload(fragment, 0, message.turn)
            case UpdateReady():
                await self._fetch(message)
            case Pace():
                self.closed = max(self.closed, message.slot)
                self._contribute_next()
            case Outcome():
                self._settle(message.fragment, message.seq)
            case Admitted():
                await self._upload_and_continue(message.fragment, message.seq, message.admission)

    def _settle(self, fragment: int, seq: int) -> None:
        if self._open.get(fragment, seq + 1) <= seq:
            del self._open[fragment]
        self._contribute_next()

    async def _fetch(self, ready: UpdateReady) -> None:
        """Download an update. Like an agent, a player downloads one at a time."""
        async with self._fetching:
            if ready.fragment not in self._anchors or self._anchors[ready.fragment] < ready.version:
                await self._download(ready)

    async def _download(self, ready: UpdateReady) -> None:
        def request(start: int, stop: int) -> Request:
            return Request(download=DownloadPiece(ready.fragment, ready.version, stop - start, start, ready.slot))

        header = (await self._move(self._down, request, ready.size_bytes)).download
        assert header is not None
        version = header.version
        merged = header.merged
        self._anchors[ready.fragment] = max(version, self._anchors.get(ready.fragment, version))
        if len(self._anchors) == len(self._captured) and not self._steps:
            self._report()
        self._settle(ready.fragment, merged.seq)

    def _report(self) -> None:
        self._outbox.put_nowait(Report(self._counters))

    @property
    def _counters(self) -> Counters:
        return Counters(self._steps, self._steps * TOKENS, float(self._steps))

    def _contribute_next(self) -> None:
        """Upload a contribution for the next slot, unless its fragment's previous one has no outcome yet."""
        slot = self.closed + 1
        if len(self._anchors) < len(self._captured) or slot <= self._next_slot:
            return
        fragment = self._config.fragment_of(slot)
        if fragment in self._open or self._sending:
            return
        self._next_slot = slot
        self._seq += 1
        self._steps += self._config.slot_steps
        c_steps = self._steps - self._captured[fragment]
        self._captured[fragment] = self._steps
        size = self.layout.fragments[fragment].payload_bytes(self._config.payload)
        self._open[fragment] = self._seq
        self._outbox.put_nowait(
            Announce(
                *(self._seq, fragment, slot, self._anchors[fragment], self._steps, c_steps, c_steps * TOKENS),
                counters=self._counters,
                size_bytes=size,
            )
        )
        self._report()
        self._sending = True
        self._task = asyncio.create_task(self._upload_and_continue(fragment, self._seq))

    async def _upload_and_continue(self, fragment: int, seq: int, admission: int = 0) -> None:
        """Upload one contribution at a time, so that the link and the syncer's memory set the pace."""
        state = await self._upload(fragment, seq, admission)
        if state.held:
            return
        self._sending = False
        self._contribute_next()

    async def _upload(self, fragment: int, seq: int, admission: int = 0) -> UploadState:
        size = self.layout.fragments[fragment].payload_bytes("bf16")

        def request(start: int, stop: int) -> Request:
            seal = self._seals[fragment] if stop == size else b""
            return Request(UploadPiece(fragment, seq, admission, start, Chunk(self._payload[start:stop]), seal))

        return (await self._move(self._up, request, size)).upload or UploadState()

    async def _move(self, pool: ConnectionPool, request: Callable[[int, int], Request], size_bytes: int) -> Answer:
        transfer = _Transfer(request)
        with contextlib.suppress(StopAsyncIteration):
            await pool.move(transfer, [(0, size_bytes)])
        self.moved_bytes += transfer.moved_bytes
        return transfer.answer


class _Transfer:
    """Keeps only the last answer, and stops an upload that the syncer does not want now."""

    def __init__(self, request: Callable[[int, int], Request]) -> None:
        self._request = request
        self.answer = Answer()
        self.moved_bytes = 0

    async def request(self, start: int, stop: int) -> Request:
        return self._request(start, stop)

    def on_requested(self) -> None:
        """Do nothing: a player waits for the answers."""

    async def receive(self, start: int, stop: int, answer: Answer) -> None:
        self.answer = answer
        self.moved_bytes += stop - start
        if answer.upload is not None and (answer.upload.held or answer.upload.unwanted):
            raise StopAsyncIteration


def seals_of(layout: Layout, payload: memoryview) -> dict[int, bytes]:
    """Return the digests with which each fragment's uploads end."""
    return {
        index: b"".join(range_digests(payload[: grid.cuts[-1]], grid.cuts))
        for index, grid in enumerate(grids(layout.fragments, "bf16"))
    }


def play(ticket: str, names: list[str], layout: Layout, slots: int) -> None:
    """Run one player per name in this process, all from one buffer, until `slots` slots have closed."""
    size = max(layout.payload_sizes("bf16"))
    values = np.random.default_rng(0).standard_normal(size // 2, dtype=np.float32) * 1e-3
    payload = to_payload(values, np.dtype(np.uint16)).data.cast("B")
    seals = seals_of(layout, payload)
    players = [Player(name, ticket, layout, payload, seals) for name in names]

    async def play_all() -> None:
        await asyncio.gather(*(player.play(slots) for player in players))
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.sleep(CLOSING_S)

    asyncio.run(play_all())


class SyncerProcess:
    """A real syncer on the loopback. `words` are its further options."""

    def __init__(self, run: Path, words: list[str]) -> None:
        command = [sys.executable, "-m", "atoll", "syncer", "--run", str(run), "--listen", "127.0.0.1:0", *words]
        self.popen = psutil.Popen(command, stdout=subprocess.PIPE, text=True)
        if not any("listens at" in line for line in self.popen.stdout):
            sys.exit(self.popen.wait())  # The syncer has printed its error.
        self.ticket = (run / "ticket").read_text().strip()

    @property
    def cpu_s(self) -> float:
        """CPU seconds that the syncer has used so far."""
        return sum(self.popen.cpu_times()[:2])

    def end(self) -> None:
        self.popen.kill()
        self.popen.wait()
