"""The agent's side: starts transfer processes, and calls their links."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import subprocess
import time
from collections.abc import Callable

from atoll.agent.machine.events import DownloadEnded, StartDownload, StartUpload, StopUpload, UploadEnded, UploadSent
from atoll.agent.transfer.messages import (
    PULSE_S,
    Answer,
    Begin,
    BeginSession,
    Call,
    CancelUpload,
    Connect,
    Detach,
    Download,
    Downloaded,
    DownloadRequested,
    ForgetPartial,
    LoopPipe,
    Pulse,
    Result,
    Upload,
    Uploaded,
)
from atoll.common.python_process import python_command
from atoll.errors import RunError
from atoll.network.endpoint import Endpoint
from atoll.protocol.shared_memory import TRANSFER_PROCESSES_MAX, SharedMemory

MAIN = "atoll.agent.transfer.main"
PROCESS_VALUES_MIN = 50_000_000
"""A process moves fewer values than these in a fraction of a second, so another one would only cost memory."""
SILENT_S = 5 * PULSE_S


def shards_by_process(values: int, shards: int, cores: int) -> list[range]:
    """Return the shards of each transfer process; none if the agent itself transfers a model with this many values."""
    count = min(shards, cores, values // PROCESS_VALUES_MIN, TRANSFER_PROCESSES_MAX)
    return [range(first, shards, count) for first in range(count)] if count > 1 else []


class TransferProcess:
    """Starts a transfer process. send: receives its progress. fail: receives an error if it dies."""

    def __init__(
        self, begin: Begin, memory: SharedMemory, send: Callable[[UploadSent], None], fail: Callable[[RunError], None]
    ) -> None:
        self._send = send
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self.newest = Pulse(0, {})
        self._heard_s = time.monotonic()
        self._numbers = itertools.count(1)
        self._calls: dict[int, tuple[asyncio.Future[Result], Callable[[], None]]] = {}
        ours, theirs = socket.socketpair()
        with theirs:
            descriptors = theirs.fileno(), memory.fd
            command = python_command(MAIN, *map(str, (*descriptors, os.getpid())))
            self._process = subprocess.Popen(command, pass_fds=descriptors, stdin=subprocess.DEVNULL)
        self.pipe = LoopPipe(ours, self._receive, self._lost)
        self.pipe.send(begin)

    @property
    def responds(self) -> bool:
        return time.monotonic() < self._heard_s + SILENT_S

    def next_call(self) -> int:
        """Return a number for a new call."""
        return next(self._numbers)

    def call(self, order: Call, requested: Callable[[], None] = lambda: None) -> asyncio.Future[Result]:
        """Send an order, and return its result. That never comes if the process dies."""
        future = self._loop.create_future()
        self._calls[order.call] = future, requested
        self.pipe.send(order)
        return future

    def call_now(self, order: Call) -> None:
        """Block the agent until an order is carried out, so that nothing can overtake it."""
        self.pipe.block_until(self.call(order).done)

    def detach(self) -> None:
        """Let the process outlive the learner, as its agent does."""
        self.call_now(Detach(self.next_call()))

    def _receive(self, answer: Answer) -> None:
        # Callbacks come later, because `call_now` runs in the middle of the state machine's actions.
        match answer:
            case Pulse():
                self.newest = answer
                self._heard_s = time.monotonic()
            case UploadSent():
                self._loop.call_soon(self._send, answer)
            case DownloadRequested(call):
                if call in self._calls:
                    _, requested = self._calls[call]
                    self._loop.call_soon(requested)
            case _:
                future, _ = self._calls.pop(answer.call)
                future.set_result(answer)

    def _lost(self) -> None:
        self._fail(RunError(f"its transfer process {self._process.pid} has ended"))


class RemoteLink:
    """A `ShardLink` in a transfer process."""

    def __init__(self, process: TransferProcess, shard: int) -> None:
        self._process = process
        self._shard = shard

    @property
    def unreachable(self) -> str:
        return self._process.newest.unreachable.get(self._shard, "")

    def connect(self, endpoint: Endpoint | None, opening: bytes) -> None:
        access = None if endpoint is None else endpoint.access
        self._process.pipe.send(Connect(self._shard, access, opening))

    def begin_session(self) -> None:
        self._process.pipe.send(BeginSession(self._shard))

    async def upload(self, action: StartUpload) -> UploadEnded:
        result = await self._process.call(Upload(self._process.next_call(), self._shard, action))
        assert isinstance(result, Uploaded)
        return result.ended

    def stop_upload(self, action: StopUpload) -> None:
        self._process.call_now(CancelUpload(self._process.next_call(), self._shard, action))

    async def download(self, action: StartDownload, requested: Callable[[], None]) -> DownloadEnded:
        result = await self._process.call(Download(self._process.next_call(), self._shard, action), requested)
        assert isinstance(result, Downloaded)
        return result.ended

    def forget_partial(self, inbox: int) -> None:
        self._process.pipe.send(ForgetPartial(self._shard, inbox))
