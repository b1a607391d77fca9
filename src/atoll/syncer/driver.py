"""Leads a run for one term: feeds events to the state machine and carries out its actions, on asyncio and gRPC.

Messages that arrive at the control service (serving/control_service.py) become events. The machine's actions become
messages, tape lines and work for the shards, either the one in this process (shard/host.py) or several in worker
processes (serving/remote_shards.py). The machine starts when the first learner has sent the layout of its model;
persistence/bootstrap.py handles the time before that.
"""

import asyncio
import os
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from atoll.common.files.store_errors import StoreRetry, is_store_away
from atoll.common.script_events import report_line
from atoll.common.state_machine import SetTimer
from atoll.common.stdio import SafeCallbacks
from atoll.errors import AtollError, RunError
from atoll.protocol import channel as wire_channel
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.messages import Advice, LearnerMessage, Refuse
from atoll.protocol.plan import options_for_rest
from atoll.protocol.ticket import Access
from atoll.storage.checkpoints.reopening import Reopening
from atoll.storage.directory import terms
from atoll.storage.directory.operator_requests import is_paused
from atoll.storage.directory.plan_review import read_review
from atoll.storage.directory.process_registry import Listening
from atoll.storage.directory.run_directory import gone_text
from atoll.storage.directory.site_tickets import SiteTicket
from atoll.storage.tape.records import (
    Checkpoint,
    NoticeLine,
    PhaseLine,
    Record,
    ReportLine,
    SessionEndLine,
)
from atoll.storage.tape.states import Phase
from atoll.syncer.led_run import LedRun
from atoll.syncer.lifetime import Lifetime
from atoll.syncer.machine.events import (
    CheckpointsNamed,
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
    SiteLockedOut,
    Started,
    StreamClosed,
    StreamOpened,
    SyncerAction,
    TicketsChecked,
    Write,
)
from atoll.syncer.machine.roles import TermEnd
from atoll.syncer.machine.syncer import Syncer
from atoll.syncer.machine_runner import MachineRunner
from atoll.syncer.memory_budget import memory_for_contributions
from atoll.syncer.open_files import reason_of
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import Bootstrap, Opened, run_line
from atoll.syncer.persistence.held_term import HeldTerm
from atoll.syncer.persistence.model_export import ModelExport, save_locally
from atoll.syncer.persistence.tape_writer import TapeWriter
from atoll.syncer.requests import RequestFile
from atoll.syncer.serving.control_service import ControlStream, StreamListener
from atoll.syncer.serving.learner_streams import LearnerStreams
from atoll.syncer.serving.remote_shards import RemoteShards, joined_by
from atoll.syncer.serving.report_service import stop_handlers
from atoll.syncer.serving.server import Ports, Server
from atoll.syncer.serving.services import Services
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.serving.ticket_watch import expiry_problem
from atoll.syncer.shard.host import ShardHost
from atoll.syncer.shard.worker_thread import WorkerThread
from atoll.syncer.workers.placement import Placement
from atoll.syncer.workers.setup import MachineSetup
from atoll.syncer.workers.supervisor import LocalWorkers, Supervisor

POLL_S = 1.0
GOODBYE_S = 3.0
"""Seconds that open calls get to finish at the end of the term."""


class Leader(StreamListener):
    """Connects the state machine of one term to the process's server, the run's store and the shards.

    Call `start`, `wait` and `release` in this order. The constructor takes no term, and raises AtollError if this
    machine cannot serve the run. The control service calls the leader as its `StreamListener`. The other services only
    read the run, through `LedRun`.
    """

    _server: Server
    """`start` sets this attribute and the next three."""
    _services: Services
    _streams: LearnerStreams
    _requests: RequestFile

    def __init__(self, options: SyncerOptions) -> None:
        self._options = options
        wire_channel.check_listening(options.host, options.credentials.token)
        self.ports = Ports(options.host, options.port, options.websocket, options.credentials.tls)
        """The ports that its server must have."""
        self._bootstrap = Bootstrap(options)
        self._export: ModelExport | None = None
        """Writes the final model; None until the run has a model."""
        self._opening = asyncio.Lock()
        self.lifetime = Lifetime()
        self._runner = MachineRunner(self.lifetime, self._perform)
        self._run = LedRun(options, self._bootstrap, self._runner)
        self._holds_sites = False
        """Whether the owner has paused the run. Sites then wait; after a signal, they train on."""
        self._callbacks = SafeCallbacks()
        self._named_checkpoints: frozenset[str] = frozenset()
        self._opening_retry = StoreRetry(lambda text: self._show(f"the run cannot begin yet: {text}"))
        self._throttled_log = ThrottledLog(self._show)
        self._workers: LocalWorkers | None = None

    @property
    def held(self) -> HeldTerm:
        return self._run.held

    @property
    def _shards(self) -> ShardHost | RemoteShards:
        assert self._run.shards is not None
        return self._run.shards

    @property
    def _tape_writer(self) -> TapeWriter:
        return self.held.tape_writer

    # ------------------------------------------------------------ the term

    async def start(self, server: Server) -> None:
        """Take the term, resume the run if it has begun before, and accept calls. Raises FencedError."""
        options = self._options
        self._server = server
        self._services = Services(
            options.run_dir,
            self._run,
            self,
            identity=options.credentials.identity(),
            relay=server.relay,
            status=options.status,
            log=self._throttled_log,
        )
        self._services.handlers += (stop_handlers(self._runner.dispatch), self._services.observers.bulk_handlers())
        self._streams = LearnerStreams(self._services.control, self._throttled_log)
        make_thread = partial(WorkerThread, server.reserve, self.lifetime.fail)
        self._run.held = HeldTerm(self._bootstrap, make_thread, self._warn_of_store)
        self._requests = RequestFile(options.run_dir, self._runner, self._tape_writer, self.lifetime, self._notice)
        try:
            await self._open()
        except BaseException:
            await self._abandon()
            raise

    async def wait(self) -> TermEnd:
        """Serve until the term ends, and stop. After an error, the term is left to its silence. Raises FencedError."""
        try:
            end = await self.lifetime.wait()
        except BaseException:
            await self._abandon()
            raise
        await self._close(is_run_over=end is TermEnd.OVER)
        return end

    def release(self) -> None:
        """Give the term up, so that no successor waits, and close the tape. Raises FencedError."""
        try:
            self.held.fence()
            terms.release(self._options.run_dir, self.held.term)
        except OSError as error:
            self._show(f"the end of this syncer cannot be recorded: {reason_of(error)}")
        finally:
            self._tape_writer.close()

    async def _open(self) -> None:
        self.lifetime.spawn(self._tape_writer.follow())
        self.lifetime.spawn(self.held.send_heartbeats(self._on_cut_off))
        if self._options.websocket:
            self.lifetime.spawn(self._look_for_standby())
        if self._bootstrap.resumed is not None:
            self._resume(self._bootstrap.resumed)
            await self._requests.stop_if_requested()
        self.lifetime.spawn(self._poll())
        self._services.tickets.load()
        self._server.begin_role(self._services)
        self.lifetime.spawn(self._services.tickets.follow(self._server.reserve, self._notice))
        self.lifetime.spawn(self._runner.watch_for_suspension())
        host, port, *_ = self._server.ports
        where = Listening(self._bootstrap.run_id, host, port, machines=self._options.machines)
        await asyncio.to_thread(self._options.on_listening, where)  # It writes the ticket to the store.

    async def _abandon(self) -> None:
        self.lifetime.finish(TermEnd.PAUSED)  # From now on, the machine gets no event.
        try:
            await self._close(is_run_over=False)
        finally:
            self._tape_writer.close()

    async def _close(self, *, is_run_over: bool) -> None:
        """Stop the background tasks, end all calls, and close the shards."""
        # The thread that opens the run cannot be canceled, and must not write after the term has ended.
        async with self._opening:
            self.lifetime.cancel_tasks()
        self._runner.cancel_timer()  # It would keep this term's model in memory during the next one.
        self._streams.close_all()
        self._services.observers.end(over=False)
        await self._services.observers.last_fetches(self._show)
        shards = self._run.shards
        if shards is not None:
            shards.leave()
        if self._workers is not None:
            await self._workers.end(self._show, is_run_over=is_run_over)
        await self._server.end_role(GOODBYE_S)
        if shards is not None:
            shards.close()

    def _on_cut_off(self) -> None:
        """Disconnect the learners while the store is unreachable, so that they try the standby's address."""
        if self._options.has_standby:
            self._streams.close_all()

    async def _poll(self) -> None:
        """Watch the run's directory, the tickets' expiry, the free file descriptors and operators' requests."""
        run = self._options.run_dir
        was_gone = False
        retry = StoreRetry(self._show)
        while True:
            await asyncio.sleep(POLL_S)
            is_gone = await asyncio.to_thread(self.held.is_directory_gone)  # A network disk may hang.
            if is_gone and not was_gone:
                self._show(f"{gone_text(run)}; the run continues when it comes back, and a signal ends it")
            was_gone = is_gone
            expiry = expiry_problem(self._services.access.tickets.values(), time.time())
            self._runner.dispatch(TicketsChecked(expiry))
            shortage = self._server.reserve.shortage()
            if shortage is not None:  # The router waits for a descriptor silently.
                self._throttled_log.write("descriptors:", f"new connections wait: {reason_of(shortage)}")
            try:
                await self._pause_if_requested()
                await self._requests.poll()
            except OSError as error:
                await self._record_failure(retry, error)
            else:
                retry.record_success()

    async def _record_failure(self, retry: StoreRetry, error: AtollError | OSError) -> None:
        """Raise RunError once a file has failed for too long."""
        is_away = await asyncio.to_thread(is_store_away, self._options.run_dir)
        retry.record_failure(error, is_store_away=is_away)

    async def _look_for_standby(self) -> None:
        """Wait until the store shows a standby. Behind a web server, it has no address of its own in the tickets."""
        while not self._options.has_standby:
            await asyncio.sleep(terms.STANDBY_BEAT_S)
            with suppress(OSError):
                has_standby = await asyncio.to_thread(terms.has_standby, self._options.run_dir)
                self._options = replace(self._options, has_standby=has_standby)

    # ------------------------------------------------------------ actions

    def _perform(self, action: SyncerAction) -> None:
        match action:
            case Send() | CloseStream() | RunOver() | Paused() | RollBack():
                self._tape_writer.when_safe(partial(self._perform_outward, action))
            case Write():
                self._write(action.record, sync=action.sync)
            case SetTimer():
                self._runner.set_timer(action.at_ns)
            case Commit():
                self._tape_writer.commit(action.record, partial(self._runner.dispatch, CommitDone(action.record)))
                self._callbacks(self._options.on_record, action.record)
            case Notice():
                self._show(action.text)
            case _:
                self._shards.perform(action)
                if isinstance(action, Save):
                    self._services.observers.checkpoint_begins()
                    self._keep_named_checkpoints()

    def _perform_outward(self, action: Outward) -> None:
        """Carry out an action that other processes can see. The tape lines that it depends on are stored by now."""
        match action:
            case Send():
                self._streams.send(action.stream, action.message, self.held.term.holder)
            case CloseStream():
                self._streams.close(action.stream)
            case RunOver():
                self.lifetime.spawn(self._end_run())
            case Paused():
                self.lifetime.spawn(self._end_term(TermEnd.PAUSED))
            case RollBack():
                self.lifetime.spawn(self._roll_back(action.checkpoint))

    # ------------------------------------------------------------ tape and notices

    def _write(self, record: Record, *, sync: bool = False) -> None:
        """Append a line to the tape, and react if it ends a session or the training."""
        self._tape_writer.write(record, sync=sync)
        self._callbacks(self._options.on_record, record)
        if isinstance(record, ReportLine):
            self._keep_named_checkpoints()
        elif isinstance(record, SessionEndLine):
            self._shards.session_over(record.session)
        elif isinstance(record, PhaseLine) and record.phase == Phase.FINISHED:
            assert self._export is not None
            self.lifetime.spawn(self._export.write_early())

    def _keep_named_checkpoints(self) -> None:
        names = self._options.named_checkpoints()
        if names != self._named_checkpoints:
            self._named_checkpoints = names
            self._runner.dispatch(CheckpointsNamed(names))

    def _notice(self, text: str) -> None:
        """Show a message, and record it on the tape if the run has begun."""
        self._show(text)
        if self._runner.machine is not None:
            self._write(NoticeLine(self._runner.now_ns(), text))

    def _warn_of_store(self, advice: Advice) -> None:
        """Report a failing store on this console, to the launcher, to all learners and in the status."""
        self._show(advice.text)
        report_line(advice.text)
        self._streams.advise_everyone(advice)
        self._options.on_store_problem(self._tape_writer.problem)

    def _show(self, text: str) -> None:
        self._callbacks(self._options.on_notice, text)

    # ------------------------------------------------------------ learners' streams

    async def open_stream(self, stream: ControlStream) -> None:
        if self._runner.machine is None:
            # In its own task, the run opens completely even if this learner disconnects, and a bug ends the process.
            await asyncio.shield(self.lifetime.spawn(self._open_run_once(stream)))
        if not stream.closing:
            self._runner.dispatch(StreamOpened(stream.number, stream.hello))

    def receive(self, number: int, message: LearnerMessage) -> None:
        self._runner.dispatch(Received(number, message))

    def close_stream(self, number: int) -> None:
        self._streams.forget(number)
        self._runner.dispatch(StreamClosed(number))

    def report_fault(self, text: str) -> None:
        self._notice(text)

    def fragment_count(self) -> int:
        opened = self._run.opened
        return 0 if opened is None else len(opened.layout.fragments)

    def set_tickets(self, tickets: tuple[SiteTicket, ...]) -> None:
        if isinstance(self._run.shards, RemoteShards):
            self._run.shards.set_tickets(tickets)

    def lock_out(self, event: SiteLockedOut) -> None:
        self._runner.dispatch(event)

    # ------------------------------------------------------------ start of the run

    async def _open_run_once(self, stream: ControlStream) -> None:
        async with self._opening:
            if self._runner.machine is None and not self.lifetime.has_ended:
                await self._open_run(stream)

    async def _open_run(self, stream: ControlStream) -> None:
        """Start the run with the model of its first learner, or refuse that learner."""
        try:
            result = await asyncio.to_thread(self._bootstrap.open_run, stream.hello)
        except (AtollError, OSError) as error:
            await self._record_failure(self._opening_retry, error)
            stream.close()  # The learner tries again.
            return
        if self.lifetime.has_ended:
            return
        if isinstance(result, Refuse):
            stream.send(result)
            stream.close()
            self._streams.log_refusal(stream, result)
            return
        self._write(run_line(result.config, self._bootstrap.plan, result.layout, self._runner.now_ns()), sync=True)
        self._begin(result)
        has_init = self._options.init is not None
        self._runner.dispatch(Started(self.held.term.number, has_init, missing_shards=self._shards.missing))

    def _resume(self, opened: Opened) -> None:
        """Resume a run whose syncer has ended, starting from the state on its tape."""
        snapshot = self._bootstrap.past.snapshot
        self._runner.resume_clock(self._bootstrap.resumes_ns)
        self._begin(opened)
        run_state = snapshot.run_state()
        self._notice(f"the syncer resumes the run at slot {run_state.reached}")
        lr_scale = with_changes(opened.config, run_state.changes).lr_scale
        if lr_scale != 1:
            self._notice(f"all learners multiply their learning rate by {lr_scale:g}; `atoll set` can change that")
        started = Started(
            self.held.term.number,
            has_init=self._options.init is not None,
            run_state=run_state,
            committed=snapshot.committed.fragments(),
            checkpoints=snapshot.committed.checkpoints,
            missing_shards=self._shards.missing,
        )
        self._runner.dispatch(started)

    def _begin(self, opened: Opened) -> None:
        """Start the state machine and the shards once the run has a model."""
        self._run.opened = opened
        self._export = ModelExport(self._options.run_dir, opened, self.held, self._show)
        config = opened.config
        layout = opened.layout
        plan = self._bootstrap.plan
        memory_bytes = memory_for_contributions(self._options.memory_bytes, config, layout, plan.sites)
        machine = Syncer(
            config,
            plan,
            layout,
            memory_bytes=memory_bytes,
            cores=self._options.cores * self._options.machines,
            shards=config.shards,
            join=joined_by(layout, config.shards),
        )
        self._runner.start(machine, config.clock_jump_min_ns)
        self._services.control.refusals.begin(self._write, self._runner.now_ns)
        for warning in (*self._bootstrap.limits, *opened.warnings):
            self._notice(warning)
        self._run.shards = self._host_shard() if config.shards == 1 else self._start_workers(config)
        self._streams.shards = self._shards
        self._services.handlers.append(self._shards.handlers())
        rundir = self._bootstrap.rundir
        self._shards.begin(opened, rundir, init=self._options.init, keep=self._options.keep_contributions)

    def _host_shard(self) -> ShardHost:
        return ShardHost(
            self._bootstrap.run_id,
            Placement(run_shards=1, cores=self._options.cores),
            self._server.reserve,
            dispatch=self._runner.dispatch,
            fail=self.lifetime.fail,
            notice=self._notice,
            bytes_s=self._options.bytes_s,
        )

    def _start_workers(self, config: RunConfig) -> RemoteShards:
        """Start this machine's workers, and return the connection to all shards."""
        credentials = self._options.credentials
        address = wire_channel.format_address(wire_channel.LOOPBACK, self._server.loopback_port)
        setup = MachineSetup(
            syncer=Access(address, credentials.internal_token, credentials.tls, config.run_id),
            run_dir=str(self._options.run_dir),
            address=wire_channel.SYNCER_ADDRESS,
            placement=self._options.placement_for(config),
            bytes_s=self._options.bytes_s,
        )
        self._notice(setup.placement.describe())
        self._workers = LocalWorkers(Supervisor(setup, self._server.router, self._notice), self.lifetime.fail)
        shards = RemoteShards(
            config.run_id,
            setup.placement,
            dispatch=self._runner.dispatch,
            notice=self._notice,
            moved=self._streams.announce_shards,
        )
        shards.set_tickets(tuple(self._services.access.tickets.values()))
        return shards

    # ------------------------------------------------------------ pause and end

    def pause_for_exit(self) -> None:
        """Save the model and end the term, because a signal has arrived. Call this only after `start` has begun."""
        self._begin_pause("this syncer was asked to exit", restarts_sites=False)

    async def _pause_if_requested(self) -> None:
        """Pause if the owner has asked for it, or has opened a review of the plan."""
        run = self._options.run_dir
        if self._holds_sites or not await asyncio.to_thread(is_paused, run):
            return
        review = await asyncio.to_thread(read_review, run)
        self._holds_sites = True
        if review is not None:
            self._options.on_review(review.name)
        self._begin_pause("its owner has asked for it", restarts_sites=review is not None)

    def _begin_pause(self, cause: str, *, restarts_sites: bool) -> None:
        """Begin to end the term. What that takes depends on how far the run has come."""
        self._requests.is_open = False
        if self.lifetime.has_ended:
            # The term is already ending, and only waits for downloads of the final model.
            self._services.observers.give_up()
            if self._workers is not None:
                self._workers.kill()
        elif self._runner.machine is None:
            # No learner has joined yet, so there is nothing to save.
            self.lifetime.finish(TermEnd.PAUSED)
        elif self.held.is_directory_gone():
            # A pause needs a checkpoint, but there is nowhere to write it.
            self.lifetime.fail(RunError(f"{gone_text(self._options.run_dir)}, and it was stopped"))
        else:
            self._notice(f"the run pauses after the merges in progress ({cause}); Ctrl-C exits at once")
            self._runner.dispatch(PauseRequested(self._holds_sites, restarts_sites))
            is_in_bucket = not isinstance(self._options.run_dir, Path)
            if is_in_bucket:
                self.lifetime.spawn(self._exit_if_store_fails())

    async def _exit_if_store_fails(self) -> None:
        """Watch the bucket during a pause. If it keeps failing, save the model to a local file and exit."""
        assert self._run.opened is not None
        while not self._tape_writer.is_hopeless:
            await asyncio.sleep(POLL_S)
            self._tape_writer.store_soon()
        run_state = self._tape_writer.tape.stored.run_state()
        config = self._run.opened.config
        layout = self._run.opened.layout
        options = options_for_rest(run_state.plan, run_state.progress)
        advice = save_locally(self._options.run_dir, config, layout, self._shards.published, options)
        self._show(advice)
        os._exit(2)  # A normal exit would wait for threads that are stuck on the store.

    async def _end_run(self) -> None:
        self._services.observers.end(over=True)
        self._shards.end()
        await self._end_term(TermEnd.OVER)

    async def _end_term(self, end: TermEnd) -> None:
        """Write the model, and end the term. If the run is not over, learners reconnect to the next leader."""
        assert self._export is not None
        with self._server.reserve.lent():
            await self._export.write_and_report(is_final=end is TermEnd.OVER)
        self.lifetime.finish(end)

    async def _roll_back(self, target: Checkpoint) -> None:
        """Record on the tape that the run returns to a checkpoint, and end the term, so that the next one loads it."""
        assert self._run.opened is not None
        await self._tape_writer.all_stored()
        snapshot = self._tape_writer.tape.stored
        reopening = Reopening(snapshot, target, self._run.opened.config, self.held.term.number, self._runner.now_ns())
        for line in reopening.recover():
            self._write(line)
        await self._tape_writer.all_stored()
        self.lifetime.finish(TermEnd.ROLLED_BACK if self._requests.is_open else TermEnd.PAUSED)
