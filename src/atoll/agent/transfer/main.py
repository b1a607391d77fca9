"""Entry point of a transfer process."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from typing import Any

from atoll.agent.shard_link import LocalLink, local_links
from atoll.agent.transfer.messages import (
    PULSE_S,
    Begin,
    BeginSession,
    Call,
    CancelUpload,
    Connect,
    Detach,
    Done,
    Download,
    Downloaded,
    DownloadRequested,
    ForgetPartial,
    LoopPipe,
    Order,
    Pulse,
    Result,
    Upload,
    Uploaded,
)
from atoll.common.allocator import tune_allocator
from atoll.common.python_process import cpu_ns, die_with_parent, mark_as_uploader
from atoll.network.endpoint import Endpoint
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import SharedMemory, plan_of
from atoll.tensors.layout import make_layout


class _Worker:
    def __init__(self, sock: socket.socket) -> None:
        self._orders: asyncio.Queue[Any] = asyncio.Queue()
        self._pipe = LoopPipe(sock, self._orders.put_nowait, lambda: os._exit(0))
        self._links: dict[int, LocalLink] = {}

    async def run(self, memory_fd: int) -> None:
        begin: Begin = await self._orders.get()
        config = RunConfig.from_dict(begin.settings)
        memory = SharedMemory(memory_fd, begin.number)
        layout = make_layout(begin.tensors, config.fragments)
        memory.grow(plan_of(layout, config))
        self._links = local_links(begin.shards, memory, layout, config, self._pipe.send)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._pulse())
            while True:
                tasks.create_task(self._carry_out(await self._orders.get()))  # tasks begin in order

    async def _pulse(self) -> None:
        while True:
            self._send_pulse()
            await asyncio.sleep(PULSE_S)

    async def _carry_out(self, order: Order) -> None:
        match order:
            case Connect(shard, access, opening):
                endpoint = None if access is None else Endpoint(access)
                self._links[shard].connect(endpoint, opening)
            case BeginSession(shard):
                self._links[shard].begin_session()
            case ForgetPartial(shard, inbox):
                self._links[shard].forget_partial(inbox)
            case _:
                result = await self._call(order)
                self._send_pulse()
                self._pipe.send(result)

    async def _call(self, order: Call) -> Result:
        match order:
            case Upload(call, shard):
                upload = await self._links[shard].upload(order.action)
                return Uploaded(call, upload)
            case Download(call, shard):
                download = await self._links[shard].download(
                    order.action, lambda: self._pipe.send(DownloadRequested(call))
                )
                return Downloaded(call, download)
            case CancelUpload(call, shard):
                self._links[shard].stop_upload(order.action)
                return Done(call)
            case Detach(call):
                mark_as_uploader()
                return Done(call)

    def _send_pulse(self) -> None:
        unreachable = {shard: link.unreachable for shard, link in self._links.items() if link.unreachable}
        self._pipe.send(Pulse(cpu_ns(), unreachable))


async def _main(socket_fd: int, memory_fd: int, agent_pid: int) -> None:
    die_with_parent(agent_pid)
    tune_allocator()
    await _Worker(socket.socket(fileno=socket_fd)).run(memory_fd)


if __name__ == "__main__":
    asyncio.run(_main(*map(int, sys.argv[2:5])))
