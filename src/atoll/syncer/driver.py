"""Feeds events to the state machine and carries out its actions, on asyncio and gRPC.

Messages that arrive at the control service (serving/control_service.py) become events. The machine's actions become
messages, tape lines and work for the shards, either the one in this process (shard/host.py) or several in other
processes (serving/remote_shards.py). The machine starts when the first learner has sent the layout of its model;
persistence/bootstrap.py handles the time before that.
"""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import time
from collections import deque
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from atoll.common.open_files_limit import raise_limit
from atoll.common.priority import yield_to_training
from atoll.common.script_events import report_line
from atoll.common.state_machine import SetTimer, Wake
from atoll.common.stdio import EndRequests, SafeCallbacks, ending_signals
from atoll.errors import DamagedError, RunError
from atoll.network.endpoint import close_port, open_port
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import RestoredModel
from atoll.protocol.config import NO_LENGTH, in_force
from atoll.protocol.messages import Advice, AdviceKind, Refuse, SessionId, ShardsAt, Welcome
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.validation import one_line
from atoll.storage.checkpoints.reader import CheckpointReader
from atoll.storage.checkpoints.reopening import reopening_lines
from atoll.storage.directory import operator_requests, terms
from atoll.storage.directory.run_directory import gone_text, is_gone
from atoll.storage.directory.site_tickets import SiteTicket
from atoll.storage.tape.files import Tape
from atoll.storage.tape.records import Checkpoint, NoticeLine, PhaseLine, Record, SessionEndLine
from atoll.syncer.machine.events import (
    ClockJumped,
    CloseStream,
    Commit,
    CommitDone,
    Notice,
    Outward,
    Paused,
    PauseRequested,
    Received,
    RollBack,
    RunOver,
    Save,
    Send,
    SettingsRequested,
    SiteLockedOut,
    Started,
    StopRequested,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    SyncerEvent,
    Write,
)
from atoll.syncer.machine.syncer import Syncer
from atoll.syncer.memory_budget import memory_for_contributions
from atoll.syncer.open_files import DescriptorReserve, reason_of
from atoll.syncer.options import Listening, SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened
from atoll.syncer.persistence.final_write import save_locally, write_at_last
from atoll.syncer.persistence.log_once import LogOnce
from atoll.syncer.persistence.takeover import BEAT_S
from atoll.syncer.persistence.tape_writer import BUCKET_INTERVAL_S, FLUSH_INTERVAL_S, TapeWriter
from atoll.syncer.serving.access import AccessControl
from atoll.syncer.serving.control_service import ControlService, Stream
from atoll.syncer.serving.credentials import environment_credentials
from atoll.syncer.serving.gateway import Gateway
from atoll.syncer.serving.observer_service import Observers
from atoll.syncer.serving.remote_shards import RemoteShards, joined_by
from atoll.syncer.serving.report_service import Reports
from atoll.syncer.serving.stop_service import stop_handlers
from atoll.syncer.serving.tape_quota import TapeQuota
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.serving.ticket_watch import TicketWatch
from atoll.syncer.shard.bulk_service import CONNECTIONS_TOTAL
from atoll.syncer.shard.host import ShardHost
from atoll.syncer.shard.merge_thread import MergeThread

POLL_S = 1.0
CUT_OFF_S = 20.0
"""Seconds without a stored heartbeat after which the syncer disconnects its learners, so that they try a standby."""
AGAIN = -1
"""Exit code that makes `serve` restart the syncer after a rollback."""
TICKS = 5
"""Number of checks within the gap that counts as a suspension of this process."""
CLOCK_JUMP_MIN_NS = 1_250_000_000
"""Gap that counts as a suspension before the settings are known."""
GOODBYE_S = 3.0

__all__ = ["Listening", "SyncerOptions", "serve"]


def serve(options: SyncerOptions) -> int:
    """Run a syncer; return 0 when its run is over, and 128 + signal when a signal has paused it.

    Raises AtollError if it cannot start.
    """
    yield_to_training()
    gc.freeze()
    raise_limit()
    while True:
        server = SyncerServer(options)
        if (code := asyncio.run(server.run())) != AGAIN:
            return code
        options = replace(options, resume=True, after_term=server.term.number, port=server.port)


class SyncerServer:
    """Owns the loop, the ports, the disk and the clock of one syncer."""

    def __init__(self, options: SyncerOptions) -> None:
        self._options = options
        self._token, self._tls = options.credentials or environment_credentials()
        wire_channel.check_listening(options.host, self._token)
        self._bootstrap = Bootstrap(options)
        self._run_id = self._bootstrap.run_id
        self._machine: Syncer | None = None
        self._opened: Opened | None = None
        self._queue: deque[SyncerEvent] = deque()
        self._busy = self._pause_asked = False
        self._clock_offset_ns = 0
        """Offset of the run's clock from this machine's. It stands still while the run is paused."""
        self._awake_ns = self._now_ns()
        self._clock_jump_min_ns = CLOCK_JUMP_MIN_NS
        self._callbacks = SafeCallbacks()
        self._log_once = LogOnce(self._notice)
        self._sessions: dict[int, SessionId] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._reserve = DescriptorReserve()
        self._throttled_log = ThrottledLog(self._show)
        self._tickets = TicketWatch(
            options.run_dir, self._set_tickets, lambda site, message: self.dispatch(SiteLockedOut(site, message))
        )
        self._gate = AccessControl(self._token, self._throttled_log.write, self._tickets.look_up)
        self._control = ControlService(
            options.streams_max,
            TapeQuota(lambda: self._tape_writer.written_bytes, self._throttled_log.write),
            on_open=self._on_open,
            on_message=lambda number, message: self.dispatch(Received(number, message)),
            on_close=self._on_close,
            fragments=lambda: 0 if self._opened is None else len(self._opened.layout.fragments),
            on_fault=self._notice,
        )
        self._shards: ShardHost | RemoteShards
        self._observers = Observers(
            self._run_id,
            opened=lambda: self._opened,
            published=lambda: self._shards.published,
            learners_ns=lambda: self._shards.learners_ns,
        )
        self._observers.slot_interval_ns = lambda: self._machine.slots.interval_ns if self._machine else 0
        self._observers.progress = lambda: self._machine.slots.progress.done if self._machine else 0.0
        self._observers.length = lambda: self._machine.slots.progress.length if self._machine else NO_LENGTH
        self._observers.restored = self._restored_model
        self._reports = Reports(options.run_dir, self._run_id, options.status, self._newest_slot)

    # ------------------------------------------------------------ process

    async def run(self) -> int:
        """Open the ports, serve until the run is over, and close; return the exit status."""
        self._loop = asyncio.get_running_loop()
        self._done: asyncio.Future[int] = self._loop.create_future()
        self._exporting = asyncio.Lock()
        self._exported = ""
        self._opening = asyncio.Lock()
        self._model_path = ""
        self._tasks: set[asyncio.Task[Any]] = set()
        terms.forget_pause(self._options.run_dir)
        # Our handlers are installed before the first await, because asyncio's own would cancel the current task.
        self._handle_signals()
        # The ports open first: a port in use must not leave a directory behind that looks like a run.
        server, self.port = self._open_port()
        gateway = Gateway(self._options.host, self.port) if self._options.websocket else None
        try:
            self._open_tape()
        except BaseException:
            await server.start()  # only a started server releases its port, which a standby needs again
            await self._close(server, gateway)
            raise
        try:
            for work in (self._tape_writer.follow(), self._heartbeat(), self._poll()):
                self._spawn(work)
            if self._bootstrap.resumed is not None:
                self._resume(self._bootstrap.resumed)
            self._tickets.load()
            await server.start()
            report = partial(self._log_once.report, "the sites' tickets cannot be read")
            self._spawn(self._tickets.follow(self._reserve, report))
            self._stay_awake()
            if self._options.on_listening is not None:  # it writes the ticket to the store
                where = Listening(self._run_id, self._options.host, self.port)
                await asyncio.to_thread(self._options.on_listening, where)
            return await self._done
        finally:
            try:
                await self._close(server, gateway)
            finally:
                self._end_term()

    def _open_tape(self) -> None:
        rundir, self.term = self._bootstrap.open_directory()
        self._inode = rundir.path.stat().st_ino if isinstance(rundir.path, Path) else 0
        self._fence = partial(terms.check_term, rundir.path, self.term)
        tape = Tape(rundir.tape, self.term.number, self.term.holder, self._bootstrap.past, fence=self._fence)
        interval_s = FLUSH_INTERVAL_S if isinstance(rundir.path, Path) else BUCKET_INTERVAL_S
        self._tape_writer = TapeWriter(tape, MergeThread(self._reserve, self._fail), self._warn_of_store, interval_s)

    def _end_term(self) -> None:
        """Close the tape. After a pause or the end, release the run first, or a standby would take it over."""
        run = self._options.run_dir
        try:
            if self._done.done() and not self._done.exception() and self._done.result() != AGAIN:
                self._fence()
                is_requested = terms.announced_pause(run) is terms.PauseCause.REQUESTED
                preempted = self._done.result() == 128 + signal.SIGTERM and not is_requested
                if (request := operator_requests.asked(run)) is not None and request.pause:
                    operator_requests.answered(run)
                    self._pause_asked = True
                terms.release(run, self.term, offered=preempted and not self._pause_asked)
        except OSError as error:
            self._show(f"the end of this syncer cannot be recorded, so a standby may take over: {reason_of(error)}")
        finally:
            self._tape_writer.close()

    async def _close(self, server: grpc.aio.Server, gateway: Gateway | None) -> None:
        async with self._opening:  # its thread cannot be canceled, and must not write after the term has ended
            for task in self._tasks:
                task.cancel()
        for stream in self._control.streams.values():
            stream.close()
        self._observers.end(over=False)
        await self._observers.last_fetches(self._show)
        self._shards.leave()
        await close_port(server, GOODBYE_S)
        if gateway is not None:
            gateway.close()
        self._shards.close()
        self._reserve.close()

    def _open_port(self) -> tuple[grpc.aio.Server, int]:
        server = grpc.aio.server(
            interceptors=(self._gate,),
            options=wire_channel.CONTROL_OPTIONS + wire_channel.SERVER_OPTIONS,
            maximum_concurrent_rpcs=4 * self._options.streams_max + 2 * CONNECTIONS_TOTAL,
        )
        server.add_generic_rpc_handlers(
            (
                self._control.handlers(),
                self._observers.control_handlers(),
                self._reports.handlers(),
                stop_handlers(self.dispatch),
                *self._open_shards(),
            )
        )
        host = self._options.host
        wanted = self._options.port
        port = open_port(server, host, wanted, self._tls)
        if not port:
            raise RunError(f"port={wanted} of {host} cannot be opened; is it in use? choose another")
        return server, port

    def _open_shards(self) -> tuple[grpc.GenericRpcHandler, ...]:
        """Return the handlers of the shards' streams, or of the bulk calls if the only shard is in this process."""
        count = self._bootstrap.shards
        if count > 1:
            remote = self._shards = RemoteShards(
                self._run_id, count, dispatch=self.dispatch, notice=self._notice, moved=self._send_shards
            )
            self._observers.shards = lambda: remote.addresses
            return (remote.handlers(),)
        own = self._shards = ShardHost(
            self._run_id,
            self._options.shard_threads,
            self._reserve,
            dispatch=self.dispatch,
            fail=self._fail,
            notice=self._notice,
            bytes_s=self._options.bytes_s,
        )
        return own.handlers(), self._observers.bulk_handlers()

    def _set_tickets(self, tickets: tuple[SiteTicket, ...]) -> None:
        self._gate.update(tickets)
        if isinstance(self._shards, RemoteShards):
            self._shards.set_tickets(tickets)

    def _handle_signals(self) -> None:
        if self._options.handle_signals:
            for number in ending_signals():
                self._loop.add_signal_handler(number, self._on_signal, number)
        self._signals = EndRequests()
        self._exit_status = 0

    def _on_signal(self, number: int) -> None:
        if self._signals.count == self._signals.receive(number):
            return
        if self._signals.count > 1:
            os._exit(128 + number)
        cause = terms.PauseCause.REQUESTED
        if number == signal.SIGTERM and not self._pause_asked:
            cause = terms.announced_pause(self._options.run_dir)
        self._pause_asked = cause is terms.PauseCause.REQUESTED
        self._pause(number, cause.value)

    def _pause(self, number: int, cause: str) -> None:
        """Begin to pause the run. number: the signal to report in the exit status."""
        self._exit_status = 128 + number
        if self._done.done():
            self._observers.give_up()
        elif self._machine is None:
            self._finish(self._exit_status)
        elif self._is_gone():
            self._fail(RunError(f"{gone_text(self._options.run_dir)}, and it was stopped"))
        else:
            self._notice(f"the run pauses after the merges in progress ({cause}); Ctrl-C exits at once")
            self.dispatch(PauseRequested())
            if not isinstance(self._options.run_dir, Path):
                self._spawn(self._leave_failing_store())

    async def _leave_failing_store(self) -> None:
        """End a pause that the bucket cannot record, with the model in a local file."""
        assert self._opened is not None
        while not self._tape_writer.is_hopeless:
            await asyncio.sleep(POLL_S)
            self._tape_writer.store_soon()
        config = in_force(self._opened.config, self._tape_writer.tape.stored.record().changes)
        progress = self._tape_writer.tape.stored.record().progress
        self._show(save_locally(self._options.run_dir, config, self._opened.layout, self._shards.published, progress))
        os._exit(2)  # threads may still wait for the store

    def _finish(self, code: int) -> None:
        if not self._done.done():
            self._done.set_result(code)

    def _spawn(self, work: Any) -> asyncio.Task[Any]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._reap)
        return task

    def _reap(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._fail(task.exception())

    def _fail(self, error: BaseException | None) -> None:
        if error is not None and not self._done.done():
            self._done.set_exception(error)

    def _stay_awake(self) -> None:
        """Record regularly that this process runs, so that a long gap reveals a suspension."""
        self._loop.call_later(self._clock_jump_min_ns / TICKS / 1e9, self._stay_awake)
        if self._now_ns() - self._awake_ns > self._clock_jump_min_ns:
            self.dispatch(Wake())
        self._awake_ns = self._now_ns()

    async def _heartbeat(self) -> None:
        """Write heartbeats. Raises FencedError once another syncer has taken over."""
        thread = MergeThread(self._reserve, self._fail)
        written_s = time.monotonic()
        heartbeat = partial(terms.heartbeat, self._options.run_dir, self.term)
        with closing(thread):
            while True:
                await asyncio.sleep(BEAT_S)
                # If a heartbeat fails or is slow, the tape tries the store at once, and reports what is wrong with it.
                probe = self._loop.call_later(POLL_S, self._tape_writer.store_soon)
                with suppress(OSError):
                    await asyncio.wait_for(thread.wait(heartbeat), CUT_OFF_S)
                    probe.cancel()
                    written_s = time.monotonic()
                if self._options.has_standby and time.monotonic() > written_s + CUT_OFF_S:
                    written_s = time.monotonic()
                    for stream in self._control.streams.values():
                        stream.close()

    def _is_gone(self) -> bool:
        return isinstance(self._options.run_dir, Path) and is_gone(self._options.run_dir, self._inode)

    async def _poll(self) -> None:
        """Watch the store and the free descriptors, and pass operators' requests on."""
        run = self._options.run_dir
        gone = False
        while True:
            await asyncio.sleep(POLL_S)
            was_gone = gone
            gone = self._is_gone()
            if gone and not was_gone:
                self._show(f"{gone_text(run)}; the run continues when it comes back, and a signal ends it")
            self._check_descriptors()
            request = await asyncio.to_thread(operator_requests.asked, run)
            if request is not None and (self._machine is not None or request.stop or request.pause):
                await self._answer(request)

    async def _answer(self, request: operator_requests.Request) -> None:
        """Handle a request. It is removed only once its answer is stored, so that no crash can lose it."""
        remove = partial(operator_requests.answered, self._options.run_dir)
        if request.pause:  # `_end_term` removes it, so a standby that takes over meanwhile pauses too
            self._pause_asked = True
            if not self._exit_status:
                self._pause(signal.SIGTERM, "atoll pause")
            return
        if self._machine is None:
            await asyncio.to_thread(remove)
            self._finish(0)
            return
        if request.note:
            self._notice(one_line(request.note))
        elif request.stop:
            self._notice("stopped by an operator: learners upload their last work")
            self.dispatch(StopRequested())
        else:
            self.dispatch(SettingsRequested(request.name, tuple(request.changes.items())))
        await self._tape_writer.all_stored()
        await asyncio.to_thread(remove)

    def _check_descriptors(self) -> None:
        """Warn if there is no free descriptor, for which gRPC waits silently."""
        short = self._reserve.shortage()
        if short is not None:
            self._throttled_log.write("descriptors:", f"new connections wait: {reason_of(short)}")

    # ------------------------------------------------------------ machine

    def _newest_slot(self) -> int:
        return max((each.slot for each in self._tape_writer.tape.stored.committed.model()), default=-1)

    def _restored_model(self) -> RestoredModel | None:
        checkpoint = self._tape_writer.tape.stored.committed.restored()
        if checkpoint is None:
            return None
        return RestoredModel(tuple(row.version for row in checkpoint.fragments), checkpoint.slot)

    def _now_ns(self) -> int:
        """Return the time of the run's clock, which never goes back, not even after a restart."""
        return time.monotonic_ns() + self._clock_offset_ns

    def dispatch(self, event: SyncerEvent) -> None:
        """Pass an event to the machine and carry out its actions, one event at a time."""
        if self._machine is None or self._done.done():
            return
        now_ns = self._now_ns()
        if now_ns - self._awake_ns > self._clock_jump_min_ns:
            self._queue.append(ClockJumped(now_ns - self._awake_ns))
        self._awake_ns = now_ns
        self._queue.append(event)
        if self._busy:
            return
        self._busy = True
        try:
            while self._queue:
                self._perform(self._machine.handle(self._queue.popleft(), now_ns=self._now_ns()))
        except BaseException as error:
            self._fail(error)
            raise
        finally:
            self._busy = False

    def _perform(self, actions: list[SyncerAction]) -> None:
        for action in actions:
            match action:
                case Send() | CloseStream() | RunOver() | Paused() | RollBack():
                    self._tape_writer.when_safe(partial(self._perform_outward, action))
                case Write():
                    self._write(action.record, sync=action.sync)
                case SetTimer():
                    self._set_timer(action)
                case Commit():
                    self._tape_writer.commit(action.record, partial(self.dispatch, CommitDone(action.record)))
                    self._on_record(action.record)
                case Notice():
                    self._show(action.text)
                case _:
                    self._shards.perform(action)
                    if isinstance(action, Save):
                        self._observers.checkpoint_begins()

    def _perform_outward(self, action: Outward) -> None:
        match action:
            case Send():
                self._send(action)
            case CloseStream():
                self._close_stream(action)
            case RunOver():
                self._spawn(self._run_over())
            case Paused():
                if self._pause_asked:
                    self._advise_everyone(Advice("the run is paused", AdviceKind.PAUSED))
                self._spawn(self._exit(self._exit_status))
            case RollBack():
                self._spawn(self._roll_back(action.checkpoint))

    def _set_timer(self, action: SetTimer) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0, action.at_ns - self._now_ns()) / 1e9
        self._timer = self._loop.call_later(delay_s, self.dispatch, Wake())

    # ------------------------------------------------------------ tape and notices

    def _write(self, record: Record, *, sync: bool = False) -> None:
        self._tape_writer.write(record, sync=sync)
        self._on_record(record)
        if isinstance(record, SessionEndLine):
            self._shards.session_over(record.session)
        elif isinstance(record, PhaseLine) and record.phase == "finished":
            self._spawn(self._export_early())

    def _on_record(self, record: Record) -> None:
        if self._options.on_record is not None:
            self._callbacks(self._options.on_record, record)

    def _notice(self, text: str) -> None:
        self._show(text)
        if self._machine is not None:
            self._write(NoticeLine(self._now_ns(), text))

    def _warn_of_store(self, advice: Advice) -> None:
        """Reach this console, the launcher's, the learners' and the status without the tape."""
        self._show(advice.text)
        report_line(advice.text)
        self._advise_everyone(advice)
        if self._options.on_store_problem is not None:
            self._options.on_store_problem(self._tape_writer.problem)

    def _advise_everyone(self, advice: Advice) -> None:
        for stream in filter(None, map(self._control.streams.get, self._sessions)):
            stream.send(Advice(one_line(advice.text), advice.kind))

    def _show(self, text: str) -> None:
        self._callbacks(self._options.on_notice or _to_stderr, text)

    # ------------------------------------------------------------ streams

    async def _on_open(self, stream: Stream) -> None:
        if self._machine is None:
            # In its own task, the run opens completely even if this learner disconnects, and a bug ends the process.
            await asyncio.shield(self._spawn(self._open_run_once(stream)))
        if not stream.closing:
            self.dispatch(StreamOpened(stream.number, stream.hello))

    async def _open_run_once(self, stream: Stream) -> None:
        async with self._opening:
            if self._machine is None and not self._done.done():
                await self._open_run(stream)

    async def _open_run(self, stream: Stream) -> None:
        """Start the run if this Hello can be the first, which decides the layout."""
        try:
            result = await asyncio.to_thread(self._bootstrap.open_run, stream.hello)
        except BlockingIOError as error:
            self._log_once.report("the run cannot begin yet", error)
            stream.close()  # the learner tries again
            return
        if self._done.done():
            return
        if not isinstance(result, Opened):
            stream.send(result)
            stream.close()
            self._refused(stream, result)
            return
        self._write(self._bootstrap.first_line(result, self._now_ns()), sync=True)
        self._begin(result)
        self.dispatch(Started(self.term.number, self._options.init is not None, missing_shards=self._shards.missing))

    def _resume(self, opened: Opened) -> None:
        """Resume a run whose syncer has ended, starting from the state on its tape."""
        past = self._bootstrap.past.standing
        self._clock_offset_ns = self._bootstrap.resumes_ns - time.monotonic_ns()
        self._awake_ns = self._now_ns()
        self._begin(opened)
        run_state = past.record()
        committed = past.committed
        self._notice(f"syncer {self.term.number} of this run resumes at slot {run_state.reached}")
        if (lr_scale := dict(run_state.changes).get("lr_scale", 1)) != 1:
            self._notice(f"all learners multiply their learning rate by {lr_scale:g}; `atoll set` can change that")
        state = run_state, committed.rows(), committed.checkpoints
        self.dispatch(Started(self.term.number, self._options.init is not None, *state, self._shards.missing))

    def _begin(self, opened: Opened) -> None:
        """Start the state machine and the shards once the run has a model."""
        self._opened = opened
        config = opened.config
        layout = opened.layout
        memory_bytes = memory_for_contributions(self._options.memory_bytes, config, layout)
        self._machine = Syncer(
            config, layout, memory_bytes=memory_bytes, shards=config.shards, join=joined_by(layout, config.shards)
        )
        self._clock_jump_min_ns = config.clock_jump_min_ns
        for warning in (*self._bootstrap.limits, *opened.warnings):
            self._notice(warning)
        self._shards.begin(
            opened,
            self.term.number,
            self._bootstrap.rundir,
            init=self._options.init,
            keep=self._options.keep_contributions,
        )

    def _on_close(self, number: int) -> None:
        session = self._sessions.pop(number, None)
        if session is not None:
            self._shards.session_closed(session)
        self.dispatch(StreamClosed(number))

    def _send(self, action: Send) -> None:
        stream = self._control.streams.get(action.stream)
        if stream is None:
            return
        if isinstance(action.message, Welcome):
            session = self._sessions[action.stream] = SessionId(stream.hello.name, action.message.generation)
            self._shards.session_opened(session, stream.hello.site, stream.hello.bytes_s)
            stream.send(replace(action.message, holder=self.term.holder))
            self._send_shards(stream)
            return
        stream.send(action.message)
        if isinstance(action.message, Refuse):
            self._refused(stream, action.message)

    def _send_shards(self, *streams: Stream) -> None:
        """Send the addresses of several shards to these learners, or to all."""
        if isinstance(self._shards, RemoteShards):
            for stream in streams or [self._control.streams[number] for number in self._sessions]:
                stream.send(ShardsAt(self._shards.addresses))

    def _refused(self, stream: Stream, refusal: Refuse) -> None:
        """Show a refusal on this machine too, once per learner and minute, because learners retry.

        Evictions are left out: the machine has already sent a notice.
        """
        if refusal.kind in ("evicted", "ticket"):
            return
        name = stream.hello.name
        self._throttled_log.write(stream.peer, f"learner {name} was refused: {refusal.message}", name)

    def _close_stream(self, action: CloseStream) -> None:
        stream = self._control.streams.get(action.stream)
        if stream is not None:
            stream.close()

    # ------------------------------------------------------------ end

    async def _run_over(self) -> None:
        self._observers.end(over=True)
        self._shards.end()
        await self._exit(0)

    async def _exit(self, status: int) -> None:
        """Write the model and exit. If the run is not over, learners train on and reconnect to the next syncer."""
        self._reserve.close()
        await self._write_model()
        self._finish(status)

    async def _roll_back(self, target: Checkpoint) -> None:
        assert self._opened is not None
        await self._tape_writer.all_stored()
        snapshot = self._tape_writer.tape.stored
        length = in_force(self._opened.config, snapshot.record().changes).length
        for line in reopening_lines(snapshot, target, length, self.term.number, self._now_ns(), ReasonCode.ALL_LOST):
            self._write(line)
        await self._tape_writer.all_stored()
        self._finish(self._exit_status or AGAIN)

    async def _write_model(self) -> None:
        try:
            path = await write_at_last("the model", self._export, self._options.run_dir, self._show)
        except DamagedError as error:
            run = self._options.run_dir
            gather = f"copy the checkpoints/ of all shards to {run}, and " if self._bootstrap.shards > 1 else ""
            self._show(f"the model cannot be written: {error.damage}; {gather}use `atoll export {run} --to DIR`")
            return
        if path:
            self._show(f"the model is in {path}")

    async def _export_early(self) -> None:
        """Write the final model while learners download it, which takes long on a slow link."""
        with suppress(OSError, DamagedError):  # the end of the run retries, and reports the error
            await self._export()

    async def _export(self) -> str:
        """Write model/ from the newest checkpoint, unless that is done. Return its path; empty without a model."""
        async with self._exporting:
            await self._tape_writer.all_stored()
            found = self._tape_writer.tape.stored.committed.ancestors()
            if self._opened is None or not found:
                return ""
            if found[-1].name != self._exported:
                reader = CheckpointReader(self._options.run_dir, self._opened.config, self._opened.layout)
                self._model_path = str(await asyncio.to_thread(reader.export, found[-1], self._fence))
                self._exported = found[-1].name
            return self._model_path


def _to_stderr(text: str) -> None:
    print(f"atoll: {text}", file=sys.stderr, flush=True)
