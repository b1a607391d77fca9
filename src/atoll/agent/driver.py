"""Feeds events to the agent's state machine, and carries out its actions on asyncio. It decides nothing.

Events come from the training process (loop_pipe.py), from the syncer (control_link.py), from transfers (bulk.py) and
from timers. Control messages and the model's bytes use separate connections.
"""

import asyncio
import os
import socket
import time
from collections.abc import Coroutine
from typing import Any, assert_never

from atoll.agent.bulk import Bulk
from atoll.agent.control_link import ControlLink
from atoll.agent.loop_pipe import LoopPipe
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
from atoll.agent.process_watch import ProcessWatch
from atoll.agent.transfer.client import TransferProcess
from atoll.common.python_process import mark_as_uploader
from atoll.common.state_machine import SetTimer, Wake
from atoll.common.version import __version__
from atoll.network.endpoint import Endpoint
from atoll.protocol import codec
from atoll.protocol.bulk_messages import OpenTransfer
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Hello, SessionId, ShardsAt, SyncerMessage, Welcome
from atoll.protocol.site_link.agent_messages import Handover
from atoll.protocol.site_link.agent_pipe import AgentGoodbye, BulkTrouble, Pipe, Setup
from atoll.protocol.site_link.shared_memory import SharedMemory, plan_of
from atoll.protocol.validation import WireError
from atoll.protocol.versions import PROTOCOL_VERSION

PULSE_S = 1.0
"""Seconds between two signs of life to the training process."""


class AgentDriver:
    """Owns the sockets, the tasks and the clock of one agent. Create it on the running event loop."""

    def __init__(self, sock: socket.socket, memory_fd: int, parent_pid: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._exit_code: asyncio.Future[int] = self._loop.create_future()
        self._tasks: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._is_exiting = False
        self._started_ns = time.monotonic_ns()
        self._memory = SharedMemory(memory_fd)
        self._learner = LoopPipe(Pipe(sock), self._on_learner_item, self._on_learner_lost)
        self._is_detached = False
        self._control = ControlLink(self._spawn, self._on_syncer_message, self._on_control_lost)
        self._watch = ProcessWatch(self._loop, parent_pid)
        self._watch.exit_with(parent_pid)

        # The learner's Setup provides these.
        self._setup: Setup | None = None
        self._machine: Agent | None = None
        self._run_id = ""

        # The syncer's Welcome provides these.
        self._session: SessionId | None = None
        self._bulk: Bulk | None = None

        self._unreachable_since_s: float | None = None

    async def run(self) -> int:
        """Run until the state machine is done, and return the exit code. Exit earlier if the training process does."""
        return await self._exit_code

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a background task. If it raises, so does `run`."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if not self._exit_code.done():
            self._exit_code.set_exception(error)

    async def _exit(self) -> None:
        """Deliver the last messages, report this process's cost to the learner, and let `run` return."""
        await self._control.close()
        self._learner.stop_reading()
        self._send_to_learner(AgentGoodbye())
        if not self._exit_code.done():
            self._exit_code.set_result(0)

    @property
    def _transfer_processes(self) -> list[TransferProcess]:
        return [] if self._bulk is None else self._bulk.processes

    # ------------------------------------------------------------ the state machine

    def dispatch(self, event: AgentEvent) -> None:
        """Feed an event to the state machine, and carry out its actions."""
        if self._machine is None or self._is_exiting:
            return
        for action in self._machine.handle(event, now_ns=time.monotonic_ns()):
            self._perform(action)

    def _perform(self, action: AgentAction) -> None:
        match action:
            case ToSyncer():
                self._control.send(action.message)
            case ToLearner():
                self._send_to_learner(action.event)
            case StartUpload() | StartDownload() | Refill():
                self._spawn(self._run_transfer(action))
            case StopUpload():
                assert self._bulk is not None
                self._bulk.stop_upload(action)
            case SetTimer():
                self._set_timer(action.at_ns)
            case Connect():
                self._connect(action)
            case AgentDone():
                self._is_exiting = True
                self._spawn(self._exit())
            case _:
                assert_never(action)

    def _set_timer(self, at_ns: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0, at_ns - time.monotonic_ns()) / 1e9
        self._timer = self._loop.call_later(delay_s, self.dispatch, Wake())

    # ------------------------------------------------------------ the training process

    def _send_to_learner(self, item: Any) -> None:
        if not self._is_detached:
            self._learner.send(item)

    def _on_learner_lost(self) -> None:
        if not self._is_detached:
            os._exit(0)

    def _on_learner_item(self, item: Any) -> None:
        if isinstance(item, Setup):
            self._start(item)
            return
        self.dispatch(item)
        if isinstance(item, Handover) and self._setup is not None and self._setup.lender_pid:
            self._detach(self._setup.lender_pid)

    def _start(self, setup: Setup) -> None:
        self._setup = setup
        self._run_id = setup.run_id
        self._pulse()
        self._machine = Agent(name_wait_ns=setup.name_wait_ns, past=setup.past)
        for action in self._machine.start(now_ns=time.monotonic_ns()):
            self._perform(action)

    def _detach(self, launcher_pid: int) -> None:
        """Let the learner exit. From now on, this process ends with the launcher instead."""
        mark_as_uploader()
        for process in self._transfer_processes:
            process.detach()
        self._watch.outlive_parent(launcher_pid)
        self._learner.stop_reading()
        self._learner.send(AgentGoodbye(stays=True))
        self._is_detached = True

    def _pulse(self) -> None:
        """Write a heartbeat to shared memory every PULSE_S, unless a transfer process hangs. The learner watches it."""
        if all(process.is_responsive for process in self._transfer_processes):
            self._memory.heartbeat()
        self._loop.call_later(PULSE_S, self._pulse)

    # ------------------------------------------------------------ the syncer

    def _connect(self, action: Connect) -> None:
        assert self._setup is not None
        source = self._setup.source if self._setup.source else self._setup.address
        self._control.connect(source, action.delay_ns, lambda: self._make_hello(action.generation))

    def _make_hello(self, generation: int) -> Hello:
        assert self._setup is not None
        assert self._machine is not None
        setup = self._setup
        return Hello(
            setup.protocol or PROTOCOL_VERSION,
            self._run_id,
            setup.name,
            generation,
            setup.fingerprint,
            setup.tensors,
            setup.extra,
            site=setup.site,
            bytes_s=setup.bytes_s,
            length=setup.length,
            recipe=setup.recipe,
            weights=setup.weights,
            resume_only=self._machine.is_leaving,
            resumed_step=setup.resumed_step,
            hyperparameters=setup.hyperparameters,
            base=setup.base,
            version=__version__,
            age_ns=time.monotonic_ns() - self._started_ns,
        )

    def _on_control_lost(self, reason: str) -> None:
        if self._bulk is not None:
            # Close the bulk connections too. If an address has changed, they would hang until their timeouts.
            self._bulk.disconnect()
        self.dispatch(ConnectionLost(reason))

    def _on_syncer_message(self, message: SyncerMessage) -> None:
        match message:
            case ShardsAt():
                syncer = self._control.syncer
                shards = enumerate(message.addresses)
                self._connect_shards(
                    [syncer.shard_at(shard, address) if address else None for shard, address in shards]
                )
            case Welcome():
                self._on_welcome(message)
            case _:
                self.dispatch(FromSyncer(message))

    def _on_welcome(self, welcome: Welcome) -> None:
        assert self._machine is not None
        refusal = self._machine.refusal_of(welcome)
        if refusal is not None:
            self.dispatch(FromSyncer(refusal))
            raise WireError(refusal.message)  # ends the stream
        self._prepare_session(welcome)
        self.dispatch(Connected(welcome))

    def _prepare_session(self, welcome: Welcome) -> None:
        """Set up shared memory, bulk connections and heartbeats, before the state machine can ask for a transfer."""
        assert self._setup is not None
        config = RunConfig.from_dict(dict(welcome.settings))
        self._control.fragment_count = config.fragments
        session = SessionId(self._setup.name, welcome.generation)
        if self._bulk is not None and session != self._session:
            self._bulk.begin_session()
        self._session = session
        self._run_id = config.run_id  # a reconnect must find this run again, not another one at the same address
        if self._bulk is None:
            layout = config.layout_of(self._setup.tensors)
            self._memory.grow(plan_of(layout, config))
            self._bulk = Bulk(self._memory, layout, config, self.dispatch, self._fail)
            interval_s = config.heartbeat_interval_ns / 1e9
            self._loop.call_later(interval_s, self._heartbeat, interval_s)
        if config.shards == 1:
            self._connect_shards([self._control.syncer])

    def _heartbeat(self, interval_s: float) -> None:
        self._loop.call_later(interval_s, self._heartbeat, interval_s)
        memory = self._memory
        self.dispatch(HeartbeatDue(memory.steps, memory.waiting, memory.progress_bytes, memory.awaited_rank))

    # ------------------------------------------------------------ transfers

    def _connect_shards(self, shards: list[Endpoint | None]) -> None:
        assert self._bulk is not None
        assert self._session is not None
        opening = codec.encode(OpenTransfer(self._run_id, self._session))
        self._bulk.set_endpoints(shards, opening)

    async def _run_transfer(self, action: StartUpload | StartDownload | Refill) -> None:
        assert self._bulk is not None
        ended: AgentEvent
        match action:
            case StartUpload():
                ended = await self._bulk.upload(action)
            case StartDownload():
                ended = await self._bulk.download(action)
            case Refill():
                ended = await self._bulk.refill(action)
        self._report_reachability(self._bulk)
        self.dispatch(ended)

    def _report_reachability(self, bulk: Bulk) -> None:
        """Notify the training process if a shard is unreachable, or if all are reachable again."""
        shard = bulk.find_unreachable_shard()
        if shard is not None:
            now_s = time.monotonic()
            if self._unreachable_since_s is None:
                self._unreachable_since_s = now_s
            self._send_to_learner(BulkTrouble(shard.address, shard.reason, now_s - self._unreachable_since_s))
        elif self._unreachable_since_s is not None:
            self._unreachable_since_s = None
            self._send_to_learner(BulkTrouble(target="", reason="", lasted_s=0.0))
