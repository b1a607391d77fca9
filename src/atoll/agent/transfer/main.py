"""Entry point of a transfer process."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from typing import Any

from atoll.agent.shard_link import LocalLink, local_links
from atoll.agent.transfer.messages import PULSE_S, Answer, Begin, LoopPipe, Order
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
        config, memory = RunConfig.from_dict(begin.settings), SharedMemory(memory_fd, begin.number)
        layout = make_layout(begin.tensors, config.fragments)
        memory.grow(plan_of(layout, config))
        self._links = local_links(begin.shards, memory, layout, config, self._pipe.send)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._pulse())
            while True:
                tasks.create_task(self._carry_out(await self._orders.get()))  # tasks begin in order

    async def _pulse(self) -> None:
        while True:
            self._answer()
            await asyncio.sleep(PULSE_S)

    async def _carry_out(self, order: Order) -> None:
        link, results = self._links[order.shard], dict[str, Any]()
        if order.upload is not None:
            results["upload"] = await link.upload(order.upload)
        elif order.download is not None:
            results["download"] = await link.download(order.download, lambda: self._answer(order.call, requested=True))
        elif order.connect is not None:
            access, opening = order.connect
            link.connect(None if access is None else Endpoint(access), opening)
        elif order.stop_upload is not None:
            link.stop_upload(order.stop_upload)
        elif order.forget_partial is not None:
            link.forget_partial(order.forget_partial)
        elif order.begin_session:
            link.begin_session()
        elif order.detach:
            mark_as_uploader()
        if order.call:
            self._answer(order.call, **results)

    def _answer(self, call: int = 0, **results: Any) -> None:
        unreachable = {shard: link.unreachable for shard, link in self._links.items() if link.unreachable}
        self._pipe.send(Answer(cpu_ns(), unreachable, call, **results))


async def _main(socket_fd: int, memory_fd: int, agent_pid: int) -> None:
    die_with_parent(agent_pid)
    tune_allocator()
    await _Worker(socket.socket(fileno=socket_fd)).run(memory_fd)


if __name__ == "__main__":
    asyncio.run(_main(*map(int, sys.argv[2:5])))
