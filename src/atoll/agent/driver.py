"""Feeds events to the state machine and carries out its actions, on asyncio and gRPC.

Turns frames of the training process and messages of the syncer into events, and actions into I/O; it decides nothing.
Control messages and bulk data have separate channels. Bulk data moves between shared memory and the link
(agent/bulk.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
import time
from collections import deque
from typing import Any, assert_never

import grpc

from atoll.agent.bulk import Bulk
from atoll.agent.machine.agent import Agent
from atoll.agent.machine.events import (
    AgentAction,
    AgentDone,
    AgentEvent,
    Connect,
    Connected,
    ConnectionLost,
    FromSyncer,
    HeartbeatDue,
    Refill,
    StartDownload,
    StartUpload,
    StopUpload,
    ToLearner,
    ToSyncer,
)
from atoll.agent.transfer.client import TransferProcess
from atoll.common.python_process import cpu_ns, mark_as_uploader
from atoll.common.state_machine import SetTimer, Wake
from atoll.errors import AtollError
from atoll.network.endpoint import Endpoint
from atoll.network.route import HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol import codec
from atoll.protocol.agent_messages import Handover
from atoll.protocol.agent_pipe import AgentCost, BulkTrouble, Pipe, Setup
from atoll.protocol.bulk_messages import OpenTransfer
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import (
    PROTOCOL_VERSION,
    Hello,
    LearnerMessage,
    Refuse,
    SessionId,
    ShardsAt,
    SyncerMessage,
    Welcome,
)
from atoll.protocol.shared_memory import SharedMemory, plan_of
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.ticket import Access, access_to
from atoll.protocol.validation import WireError, one_line
from atoll.tensors.layout import make_layout

FIRST_ANSWER_S = 20.0
UNSPOKEN_S = 2.0
PARENT_POLL_S = 1.0
PULSE_S = 1.0
FAREWELL_S = 2.0
OUTBOX_MAX = 10_000
SESSION = f"/{wire_channel.CONTROL}/Session"


class _Connection:
    """One control stream. Only the newest one counts."""

    def __init__(self) -> None:
        self.call: Any = None
        self.outbox: deque[LearnerMessage] = deque()
        self.writer: asyncio.Task[None] | None = None
        self.ended = asyncio.Event()
        self.fault = ""
        """Why this side ended the stream."""


class AgentDriver:
    """Owns the event loop, the sockets and the clock of one agent."""

    def __init__(self, sock: socket.socket, memory_fd: int, parent_pid: int) -> None:
        self._pipe = Pipe(sock)
        self._memory = SharedMemory(memory_fd)
        self._parent_pid = parent_pid
        self._pidfd = -1
        self._syncer = Endpoint(Access(""))
        self._setup: Setup | None = None
        self._machine: Agent | None = None
        self._connection = _Connection()
        self._fragments = 0
        self._bulk: Bulk | None = None
        self._session = SessionId("", 0)
        self._timer: asyncio.TimerHandle | None = None
        self._heartbeat_interval_s = 0.0
        self._run_id = ""
        self._start_cpu_ns = 0
        self._tasks: set[asyncio.Task[Any]] = set()
        self._leaving = self._detached = False
        self._unreachable_s: float | None = None

    async def run(self) -> int:
        """Run until the state machine is done; return the exit code. Ends earlier if the training process does."""
        self._loop = asyncio.get_running_loop()
        self._result: asyncio.Future[int] = self._loop.create_future()
        self._loop.add_reader(self._pipe.sock, self._on_frames)
        self._end_with(self._parent_pid)
        return await self._result

    def _end_with(self, pid: int) -> None:
        """Exit when process `pid` exits, and stop watching the previous process."""
        # Data loader workers of a killed training process may keep its end of the socket open for seconds.
        if self._pidfd >= 0:
            self._loop.remove_reader(self._pidfd)
        try:
            self._pidfd = os.pidfd_open(pid)
            self._loop.add_reader(self._pidfd, os._exit, 0)
        except ProcessLookupError:
            os._exit(0)
        except (AttributeError, OSError):  # some systems and containers lack this call
            self._look_for_parent(pid)

    def _look_for_parent(self, pid: int) -> None:
        if pid == self._parent_pid and self._detached:
            return
        if not (os.getppid() == pid if pid == self._parent_pid else os.path.exists(f"/proc/{pid}")):
            os._exit(0)
        self._loop.call_later(PARENT_POLL_S, self._look_for_parent, pid)

    def _spawn(self, work: Any) -> asyncio.Task[Any]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if not self._result.done():
            self._result.set_exception(error)

    @property
    def _processes(self) -> list[TransferProcess]:
        return [] if self._bulk is None else self._bulk.processes

    def _cost(self, *, stays: bool = False) -> AgentCost:
        total_ns = cpu_ns() + sum(process.newest.cpu_ns for process in self._processes)
        return AgentCost(total_ns, self._start_cpu_ns, self._memory.progress_bytes, stays)

    # ------------------------------------------------------------ machine

    def dispatch(self, event: AgentEvent) -> None:
        """Feed an event to the state machine and carry out its actions."""
        if self._machine is not None and not self._leaving:
            self._perform(self._machine.handle(event, now_ns=time.monotonic_ns()))

    def _perform(self, actions: list[AgentAction]) -> None:
        for action in actions:
            match action:
                case ToSyncer():
                    self._send(action.message)
                case ToLearner():
                    self._send_learner(action.event)
                case StartUpload():
                    self._start_upload(action)
                case StopUpload():
                    self._stop_upload(action)
                case Refill():
                    self._refill(action)
                case StartDownload():
                    self._start_download(action)
                case SetTimer():
                    self._set_timer(action)
                case Connect():
                    self._connect(action)
                case AgentDone():
                    self._leave()
                case _:
                    assert_never(action)

    def _set_timer(self, action: SetTimer) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0, action.at_ns - time.monotonic_ns()) / 1e9
        self._timer = self._loop.call_later(delay_s, self.dispatch, Wake())

    # ------------------------------------------------------------ training process

    def _on_frames(self) -> None:
        try:
            items = self._pipe.receive()
            for item in items:
                self._on_frame(item)
            self._pipe.flush()
        except LinkLostError:
            self._learner_gone()

    def _learner_gone(self) -> None:
        if not self._detached:
            os._exit(0)
        self._loop.remove_writer(self._pipe.sock)

    def _on_frame(self, item: Any) -> None:
        if isinstance(item, Setup):
            self._setup = item
            self._run_id = item.run_id
            self._pulse()
            self._machine = Agent(name_wait_ns=item.name_wait_ns, past=item.past)
            self._perform(self._machine.start(now_ns=time.monotonic_ns()))
        else:
            self.dispatch(item)
            if isinstance(item, Handover) and self._setup is not None and self._setup.lender_pid:
                self._detach(self._setup.lender_pid)

    def _detach(self, lender_pid: int) -> None:
        """Let the learner exit. From now on this process ends with the launcher instead."""
        mark_as_uploader()
        for process in self._processes:
            process.detach()
        self._end_with(lender_pid)
        self._loop.remove_reader(self._pipe.sock)
        self._send_learner(self._cost(stays=True))
        self._detached = True

    def _send_learner(self, event: Any) -> None:
        if self._detached:
            return
        try:
            self._pipe.send(event)
        except LinkLostError:
            os._exit(0)
        if self._pipe.sending:
            self._loop.add_writer(self._pipe.sock, self._flush_pipe)

    def _flush_pipe(self) -> None:
        try:
            self._pipe.flush()
        except LinkLostError:
            self._learner_gone()
        if not self._pipe.sending:
            self._loop.remove_writer(self._pipe.sock)

    # ------------------------------------------------------------ control stream

    def _connect(self, action: Connect) -> None:
        self._connection = _Connection()
        self._spawn(self._run_connection(self._connection, action))

    async def _run_connection(self, connection: _Connection, action: Connect) -> None:
        if action.delay_ns:
            await asyncio.sleep(random.uniform(0.5, 1.0) * action.delay_ns / 1e9)
        assert self._setup is not None
        reason = ""
        try:
            # A syncer that was moved to another host has written a new ticket to its directory.
            self._syncer = Endpoint(await asyncio.to_thread(access_to, self._setup.source or self._setup.address))
            async with await self._syncer.channel(wire_channel.AGENT_CONTROL_OPTIONS) as channel:
                reason = await self._serve(connection, channel, action)
        except AtollError as error:
            reason = one_line(str(error))
            if isinstance(error, HopError) and error.final and connection is self._connection:
                self.dispatch(FromSyncer(Refuse("token", reason)))
        except TimeoutError:
            reason = f"syncer: no answer in {FIRST_ANSWER_S:.0f} s; check whether it is suspended"
        except asyncio.CancelledError:
            if not connection.fault:
                raise
        connection.ended.set()
        reason = connection.fault or reason
        if connection is self._connection:
            if self._bulk is not None:
                self._bulk.disconnect()  # after a change of address, each bulk connection would wait for its timeout
            self.dispatch(ConnectionLost(reason))

    async def _serve(self, connection: _Connection, channel: grpc.aio.Channel, action: Connect) -> str:
        """Run the stream until it ends; return why it did."""
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._converse(connection, channel, action)
        return await self._end_of(connection, channel)

    async def _converse(self, connection: _Connection, channel: grpc.aio.Channel, action: Connect) -> None:
        """Run the stream until it ends or a newer one replaces it."""
        connection.call = channel.stream_stream(SESSION)(metadata=self._syncer.metadata)
        await connection.call.write(codec.seal([self._hello(action)]))
        data = await asyncio.wait_for(connection.call.read(), FIRST_ANSWER_S)
        while data is not grpc.aio.EOF and connection is self._connection:
            for kind, body in codec.unseal(data):
                if connection is self._connection:
                    self._receive(codec.FROM_SYNCER.read(kind, body, self._fragments))
            data = await connection.call.read()

    async def _end_of(self, connection: _Connection, channel: grpc.aio.Channel) -> str:
        """Return why the stream ended. A rejected ticket counts as a refusal."""
        if connection is not self._connection:
            return "replaced by a newer stream"
        code = await connection.call.code()
        details = await connection.call.details()
        if code is grpc.StatusCode.INTERNAL:
            code, details = await self._probe_status(channel) or (code, details)
        failure = self._syncer.failure(code, details)
        if failure.final:
            kind = "ticket" if code is grpc.StatusCode.PERMISSION_DENIED else "token"
            self.dispatch(FromSyncer(Refuse(kind, one_line(str(failure)))))
        return one_line(str(failure))

    async def _probe_status(self, channel: grpc.aio.Channel) -> tuple[grpc.StatusCode, str] | None:
        """Open a stream without writing to it, and return its final status; None if it stays open.

        A write that fails because the peer ended the stream hides the peer's status behind INTERNAL (grpc issue 36066).
        """
        call = channel.stream_stream(SESSION)(metadata=self._syncer.metadata)
        try:
            return await asyncio.wait_for(call.code(), UNSPOKEN_S), await call.details()
        except TimeoutError:
            return None
        finally:
            call.cancel()

    def _receive(self, message: SyncerMessage) -> None:
        if isinstance(message, ShardsAt):
            self._aim([self._syncer.shard_at(address) if address else None for address in message.addresses])
            return
        if not isinstance(message, Welcome):
            self.dispatch(FromSyncer(message))
            return
        assert self._machine is not None
        refusal = self._machine.refusal_of(message)
        if refusal is not None:
            self.dispatch(FromSyncer(refusal))
            raise WireError(refusal.message)
        self._welcomed(message)
        self.dispatch(Connected(message))

    def _hello(self, action: Connect) -> Hello:
        assert self._setup is not None
        setup = self._setup
        return Hello(
            setup.protocol or PROTOCOL_VERSION,
            self._run_id,
            setup.name,
            action.generation,
            setup.fingerprint,
            setup.tensors,
            setup.extra,
            site=setup.site,
            bytes_s=setup.bytes_s,
            length=setup.length,
            recipe=setup.recipe,
            weights=setup.weights,
            resume_only=self._machine is not None and self._machine.leaving,
        )

    def _welcomed(self, welcome: Welcome) -> None:
        """Prepare for a session before the state machine receives it: shared memory, bulk channels, heartbeats."""
        assert self._setup is not None
        config = RunConfig.from_dict(dict(welcome.settings))
        self._fragments = config.fragments
        if self._bulk is not None and welcome.generation != self._session.generation:
            self._bulk.begin_session()
        self._session = SessionId(self._setup.name, welcome.generation)
        # A reconnect must find this run again, not another one at the same address.
        self._run_id = config.run_id
        if self._bulk is None:
            layout = make_layout(self._setup.tensors, config.fragments)
            self._memory.grow(plan_of(layout, config))
            self._bulk = Bulk(self._memory, layout, config, self.dispatch, self._fail)
            self._start_cpu_ns = cpu_ns()
            self._heartbeat_interval_s = config.heartbeat_interval_ns / 1e9
            self._loop.call_later(self._heartbeat_interval_s, self._heartbeat)
        if config.shards == 1:
            self._aim([self._syncer])

    def _aim(self, shards: list[Endpoint | None]) -> None:
        assert self._bulk is not None
        self._bulk.set_endpoints(shards, codec.encode(OpenTransfer(self._run_id, self._session)))

    def _pulse(self) -> None:
        """Show the training process that neither this process nor its children hang."""
        if all(process.responds for process in self._processes):
            self._memory.heartbeat()
        self._loop.call_later(PULSE_S, self._pulse)

    def _heartbeat(self) -> None:
        self._loop.call_later(self._heartbeat_interval_s, self._heartbeat)
        memory = self._memory
        self.dispatch(HeartbeatDue(memory.steps, memory.waiting, memory.progress_bytes, memory.awaited_rank))

    def _send(self, message: LearnerMessage) -> None:
        connection = self._connection
        if connection.fault:
            return
        if len(connection.outbox) >= OUTBOX_MAX:
            # The next stream repeats everything that matters, so nothing is lost silently.
            connection.fault = f"the syncer reads nothing: {OUTBOX_MAX:,} messages wait"
            connection.call.cancel()
            return
        connection.outbox.append(message)
        if connection.writer is None:
            connection.writer = self._spawn(self._write_outbox(connection))

    async def _write_outbox(self, connection: _Connection) -> None:
        try:
            while connection.outbox and not connection.ended.is_set():
                count = min(len(connection.outbox), codec.BATCH_MAX)
                await connection.call.write(codec.seal(connection.outbox.popleft() for _ in range(count)))
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            # The reader sees the end of the stream too, and informs the state machine.
            connection.outbox.clear()
        connection.writer = None

    def _leave(self) -> None:
        self._leaving = True
        self._spawn(self._farewell())

    async def _farewell(self) -> None:
        """Deliver the last messages within a time limit, then report what this process cost."""
        connection = self._connection
        try:
            async with asyncio.timeout(FAREWELL_S):
                if connection.writer is not None:
                    await asyncio.wait({connection.writer})
                if connection.call is not None and not connection.ended.is_set():
                    await connection.call.done_writing()
                    await connection.ended.wait()
        except (TimeoutError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
            pass
        self._loop.remove_reader(self._pipe.sock)
        self._send_learner(self._cost())
        if not self._result.done():
            self._result.set_result(0)

    # ------------------------------------------------------------ bulk

    def _start_upload(self, action: StartUpload) -> None:
        assert self._bulk is not None
        self._spawn(self._run_transfer(self._bulk.upload(action)))

    def _stop_upload(self, action: StopUpload) -> None:
        assert self._bulk is not None
        self._bulk.stop_upload(action)

    def _refill(self, action: Refill) -> None:
        assert self._bulk is not None
        self._spawn(self._run_transfer(self._bulk.refill(action)))

    def _start_download(self, action: StartDownload) -> None:
        assert self._bulk is not None
        self._spawn(self._run_transfer(self._bulk.download(action)))

    async def _run_transfer(self, transfer: Any) -> None:
        ended = await transfer
        self._report_problem()
        self.dispatch(ended)

    def _report_problem(self) -> None:
        """Tell the training process that a shard is unreachable, or reachable again."""
        assert self._bulk is not None
        (target, reason) = self._bulk.trouble
        was = self._unreachable_s
        if reason:
            self._unreachable_s = time.monotonic() if was is None else was
            self._send_learner(BulkTrouble(target, reason, time.monotonic() - self._unreachable_s))
        elif was is not None:
            self._unreachable_s = None
            self._send_learner(BulkTrouble(target, "", 0.0))
