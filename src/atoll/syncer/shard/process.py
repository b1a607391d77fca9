"""A shard in a process of its own.

The shard opens a stream to the syncer and carries out the actions that arrive on it. When the stream ends, its values
are void: the shard starts again without them, and reconnects until a syncer answers. Learners reach it at a port of
its own, which stays the same.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc

from atoll.common.bucket import Location
from atoll.common.open_files_limit import raise_limit
from atoll.common.priority import yield_to_training
from atoll.common.script_events import Ending, report_end
from atoll.common.stdio import SafeCallbacks, ending_signals
from atoll.common.version import __version__
from atoll.errors import CannotStartError, FencedError, RunError, SyncerGoneError
from atoll.network.endpoint import Endpoint, close_port, open_port
from atoll.network.route import HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol import codec
from atoll.protocol.config import SYNCER_WAIT_NS, RunConfig
from atoll.protocol.ticket import Access
from atoll.protocol.tls import Tls
from atoll.protocol.validation import WireError
from atoll.storage.directory.shard_files import ShardFiles
from atoll.syncer.machine.events import Publish, RunOver, Save, ShardAction
from atoll.syncer.memory_budget import check_memory
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.persistence.bootstrap import Opened
from atoll.syncer.serving.access import AccessControl
from atoll.syncer.serving.credentials import Credentials, environment_credentials
from atoll.syncer.serving.observer_service import Observers
from atoll.syncer.serving.outbox import Outbox
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.shard.host import ShardHost
from atoll.syncer.shard.stream_messages import (
    TO_SHARD,
    SessionClosed,
    SessionOpened,
    SessionOver,
    ShardHello,
    ShardNotice,
    ShardRefused,
    ShardWelcome,
    SiteTickets,
)
from atoll.tensors.layout import make_layout

SHARD = f"/{wire_channel.CONTROL}/Shard"
CALLS_MAX = 8192
PORT_TRIES = 50
RETRY_FIRST_S = 0.1
RETRY_LAST_S = 5.0
GOODBYE_S = 1.0
LINGER_S = 8.0
"""Time from a signal to the exit, unless the syncer exits before. A container is killed after 10 s."""
INTERRUPTED = 130


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOptions:
    """Options of `serve_shard`."""

    syncer: str
    """HOST:PORT of the syncer."""
    run_dir: Location
    """Directory of the shard's files: the run's directory if this machine can reach it, else one of its own."""
    number: int | None = None
    """Number of the shard; None for the one whose files are in the directory, or for any missing one."""
    host: str = "127.0.0.1"
    credentials: Credentials | None = None
    """Token and certificate; by default, those of the environment."""
    port: int = 0
    """Port for learners; 0 for any free one."""
    advertise: str = ""
    """HOST:PORT that learners use instead, for example behind NAT."""
    syncer_wait_s: float = SYNCER_WAIT_NS / 1e9
    """Seconds for which it waits for a syncer that is offline."""
    threads: int | None = None
    """Threads for checking and merging; by default, one per core."""
    bytes_s: float | None = None
    """Bandwidth limit in bytes per second for both directions together, or None."""
    handle_signals: bool = True
    on_commit: Callable[[], None] | None = None
    """Called after each commit."""
    on_listening: Callable[[str], None] | None = None
    """Called with HOST:PORT once the port is open."""
    on_notice: Callable[[str], None] | None = None
    """Called with each message for the user, which otherwise goes to stderr."""


def serve_shard(options: ShardOptions) -> int:
    """Store a part of a run's bytes until the run is over; return the exit status. Raises AtollError if it cannot."""
    yield_to_training()
    gc.freeze()
    raise_limit()
    return asyncio.run(ShardServer(options).run())


class ShardServer:
    """Owns the port and the files, and opens one `_SyncerConnection` after the other."""

    def __init__(self, options: ShardOptions) -> None:
        self._options = options
        self._token, self._tls = options.credentials or environment_credentials()
        wire_channel.check_listening(options.host, self._token)
        self._callbacks = SafeCallbacks()
        self._files = ShardFiles(options.run_dir, options.number)
        self._port = options.port
        self._port_published = False
        """Whether learners may have received the port, which then has to stay the same."""
        self._last_reason = ""
        self._connection: _SyncerConnection | None = None
        self._leaving = False

    def _show(self, text: str) -> None:
        self._callbacks(self._options.on_notice or _to_stderr, text)

    async def run(self) -> int:
        """Serve until the run is over or a signal arrives; return the exit status."""
        ended = asyncio.ensure_future(self._serve())
        if self._options.handle_signals:
            for number in ending_signals():
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal, ended)
        try:
            await ended
        except asyncio.CancelledError:
            return INTERRUPTED
        finally:
            self._files.close()
        return 0

    def _on_signal(self, serving: asyncio.Future[None]) -> None:
        """Exit soon. If the syncer received the same signal, it still needs this shard for its last checkpoint."""
        lingers = not self._leaving and self._connection is not None and self._connection.begun
        self._leaving = True
        asyncio.get_running_loop().call_later(LINGER_S if lingers else 0, serving.cancel)

    async def _open_connection(self) -> _SyncerConnection:
        """Return a new connection. It listens on the port that learners already use, unless that stays taken."""
        tries = PORT_TRIES if self._port_published else 0
        for _ in range(tries):
            try:
                return _SyncerConnection(self._options, self._files, self._token, self._tls, self._port, self._show)
            except _PortTakenError:
                await asyncio.sleep(RETRY_FIRST_S)
        # Any port works, because the syncer sends the new one to the learners.
        return _SyncerConnection(self._options, self._files, self._token, self._tls, self._options.port, self._show)

    async def _serve(self) -> None:
        """Connect to the syncer again and again, with growing delays, until the run is over."""
        wait_s = RETRY_FIRST_S
        away_since_s = time.monotonic()
        while True:
            connection = await self._open_connection()
            self._connection = connection
            try:
                self._port = connection.port
                self._port_published = True
                if self._options.on_listening is not None and wait_s == RETRY_FIRST_S:
                    where = wire_channel.format_address(self._options.host, self._port)
                    self._callbacks(self._options.on_listening, where)
                reason = await connection.run()
            finally:
                await connection.close()
                self._connection = None
            if connection.over:
                return
            if self._leaving:
                raise asyncio.CancelledError
            wait_s = RETRY_FIRST_S if connection.begun else min(2 * wait_s, RETRY_LAST_S)
            if connection.begun or reason != self._last_reason:
                self._show(f"the syncer at {self._options.syncer} is offline ({reason}); this shard keeps retrying")
            if connection.begun:
                away_since_s = time.monotonic()
            self._last_reason = reason
            self._check_may_wait(time.monotonic() - away_since_s, reason)
            await asyncio.sleep(wait_s * random.uniform(0.5, 1.0))

    def _check_may_wait(self, away_s: float, reason: str) -> None:
        """Raise if the run's directory is gone or the syncer was offline for too long.

        Otherwise a shard whose run is gone would wait for ever, with nobody left to stop it.
        """
        if self._files.run_id and isinstance(self._options.run_dir, Path) and not self._options.run_dir.exists():
            raise RunError(
                f"the directory {self._options.run_dir} no longer exists, and with it this shard's part of the run"
            )
        if away_s > self._options.syncer_wait_s:
            raise SyncerGoneError(
                f"no syncer at {self._options.syncer} has accepted this shard for {away_s:.0f} s ({reason}); start "
                "it again once a syncer is running"
            )


class _PortTakenError(RunError):
    """Another process uses the port, or the previous server has not released it yet."""


class _Handlers(grpc.GenericRpcHandler):  # type: ignore[misc]
    """The handlers of the shard, once it has started."""

    def __init__(self) -> None:
        self.handlers: tuple[grpc.GenericRpcHandler, ...] = ()

    def service(self, details: Any) -> Any:
        """Return the handler of a call, or None."""
        for table in self.handlers:
            handler = table.service(details)
            if handler is not None:
                return handler
        return None


class _SyncerConnection:
    """One connection with a syncer, from its start to its end."""

    def __init__(
        self, options: ShardOptions, files: ShardFiles, token: str, tls: Tls, port: int, show: Callable[[str], None]
    ) -> None:
        self._options = options
        self._files = files
        self._show = show
        self._syncer = Endpoint(Access(options.syncer, token, tls))
        self._access_control = AccessControl(token, ThrottledLog(show).write)
        self.begun = False
        """Whether the syncer has accepted this shard."""
        self.over = False
        """Whether the run is over."""
        self._outbox = Outbox()
        self._reserve = DescriptorReserve()
        self._host: ShardHost | None = None
        self._observers: Observers | None = None
        self._fault: BaseException | None = None
        self._call: Any = None
        self._handlers = _Handlers()
        self._server = grpc.aio.server(
            interceptors=(self._access_control,),
            options=wire_channel.BULK_OPTIONS + wire_channel.SERVER_OPTIONS,
            maximum_concurrent_rpcs=CALLS_MAX,
        )
        self._server.add_generic_rpc_handlers((self._handlers,))
        self.port = open_port(self._server, options.host, port, tls)
        if not self.port:
            raise _PortTakenError(f"port {port} of {options.host} cannot be opened; is it in use? choose another")

    async def run(self) -> str:
        """Serve until the stream ends; return the reason."""
        # Only a started server releases its port when it stops.
        await self._server.start()
        try:
            channel = await self._syncer.channel(wire_channel.CONTROL_OPTIONS)
        except HopError as error:
            return self._raise_if_final(error)
        async with channel:
            call = channel.stream_stream(SHARD)(metadata=self._syncer.metadata)
            address = self._options.advertise or f":{self.port}"
            self._outbox.send(ShardHello(__version__, self._files.run_id or "", self._files.number, address))
            self._call = call
            writer = asyncio.ensure_future(self._write(call))
            try:
                refusal = await self._read(call)
                if refusal:
                    return refusal
                return await self._explain_end(call)
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                return await self._explain_end(call)
            except WireError as error:
                return f"it broke the protocol: {error}"
            except asyncio.CancelledError:
                if self._fault is None:
                    raise
                raise self._fault from None
            finally:
                writer.cancel()
                call.cancel()

    async def _write(self, call: Any) -> None:
        # The reader notices the end of the stream too.
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            await self._outbox.deliver(call)

    async def _read(self, call: Any) -> str | None:
        """Carry out messages.

        Return why the syncer does not accept this shard now, or None at the end of the stream.
        """
        while (data := await call.read()) is not grpc.aio.EOF:
            for kind, body in codec.unseal(data):
                refusal = await self._receive(TO_SHARD.read(kind, body))
                if refusal is not None:
                    return refusal
        return None

    async def _explain_end(self, call: Any) -> str:
        """Return why a call has ended. Raises RunError if another attempt cannot help."""
        code = await call.code()
        details = await call.details()
        if code is grpc.StatusCode.UNAUTHENTICATED:
            raise RunError("the token is missing or wrong; set ATOLL_CREDENTIALS as for the syncer")
        if code is grpc.StatusCode.UNIMPLEMENTED:
            raise RunError(f"the server at {self._options.syncer} accepts no shards; start the syncer with --shards")
        return self._raise_if_final(self._syncer.failure(code, details))

    def _raise_if_final(self, error: HopError) -> str:
        """Raise RunError if retrying cannot fix this error. Otherwise return its message."""
        if error.final:
            raise RunError(f"cannot join the run at {self._options.syncer}. {error}")
        return str(error)

    async def _receive(self, message: Any) -> str | None:
        """Carry out a message. Return why the syncer does not accept this shard now, or None."""
        if isinstance(message, ShardRefused):
            if message.for_now:
                return message.reason
            raise RunError(f"the syncer at {self._options.syncer} refuses this shard: {message.reason}")
        if isinstance(message, ShardWelcome):
            try:
                await self._begin(message)
            except FencedError as error:
                return str(error)
        elif isinstance(message, SiteTickets):
            self._access_control.update(message.tickets)
        elif isinstance(message, RunOver):
            await self._leave()
        else:
            self._perform(message)
        return None

    def _perform(self, message: SessionOpened | SessionClosed | SessionOver | ShardAction) -> None:
        if self._host is None:
            raise WireError(f"{type(message).__name__} arrived before ShardWelcome")
        match message:
            case SessionOpened():
                self._host.session_opened(message.session, message.site, message.bytes_s)
            case SessionClosed():
                self._host.session_closed(message.session)
            case SessionOver():
                self._host.session_over(message.session)
            case _:
                self._host.perform(message)
        if isinstance(message, Save) and self._observers is not None:
            self._observers.checkpoint_begins()
        if isinstance(message, Publish) and self._options.on_commit is not None:
            self._options.on_commit()

    async def _begin(self, welcome: ShardWelcome) -> None:
        """Check the memory, lock the shard's files, and start serving learners."""
        config = RunConfig.from_dict(dict(welcome.settings))
        layout = make_layout(welcome.tensors, config.fragments, welcome.extra)
        try:
            check_memory(config, layout, shard=welcome.shard)
        except RunError as error:
            refusal = CannotStartError(f"the run cannot start: {error}")
            report_end(Ending.CANNOT_START, refusal)
            raise refusal from None
        rundir = self._files.lock(welcome.run_id, welcome.shard, welcome.term)
        host = ShardHost(
            welcome.run_id,
            self._options.threads,
            self._reserve,
            dispatch=self._outbox.send,
            fail=self._on_bug,
            notice=self._notice,
            bytes_s=self._options.bytes_s,
        )
        self._host = host
        host.begin(
            Opened(config, layout, ()),
            welcome.term,
            rundir,
            init=Path(welcome.init) if welcome.init else None,
            keep=welcome.keep_contributions,
            part=welcome.shard,
        )
        self._observers = Observers(
            welcome.run_id,
            opened=lambda: None,
            published=lambda: host.published,
            learners_ns=lambda: host.learners_ns,
        )
        self._handlers.handlers = host.handlers(), self._observers.bulk_handlers()
        self.begun = True
        self._show(f"shard {welcome.shard} of run {welcome.run_id} is listening on port {self.port}")

    def _notice(self, text: str) -> None:
        self._show(text)
        self._outbox.send(ShardNotice(text))

    def _on_bug(self, error: BaseException) -> None:
        """End the stream and this process after a bug."""
        self._fault = error
        self._call.cancel()

    async def _leave(self) -> None:
        """End the run, after the last downloads of the final model."""
        self.over = True
        if self._observers is not None:
            self._observers.end(over=True)
            await self._observers.last_fetches(self._show)

    async def close(self) -> None:
        """Close the port, and release the threads and descriptors. The next connection reopens the same port."""
        if self._observers is not None:
            self._observers.end(over=self.over)
        await close_port(self._server, GOODBYE_S if self.over else 0)
        if self._host is not None:
            await asyncio.to_thread(self._host.close)
        with contextlib.suppress(OSError):
            self._reserve.close()


def _to_stderr(text: str) -> None:
    print(f"atoll shard: {text}", file=sys.stderr, flush=True)
