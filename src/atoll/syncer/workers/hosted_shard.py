"""A shard in a worker process. It opens a stream to the syncer, and carries out the actions that arrive on it."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import grpc

from atoll.common.files.bucket import parse_location
from atoll.common.version import __version__
from atoll.errors import RunError, SyncerGoneError
from atoll.network.endpoint import Endpoint, close_port, open_port
from atoll.protocol import channel as wire_channel
from atoll.protocol import codec
from atoll.protocol.config import RunConfig
from atoll.storage.directory.run_directory import RunDir
from atoll.storage.directory.site_tickets import digest_of
from atoll.syncer.machine.events import RunOver, Save, ShardAction
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.persistence.bootstrap import Opened
from atoll.syncer.serving.access import AccessControl
from atoll.syncer.serving.entrance import Entrance, EntranceFds
from atoll.syncer.serving.observer_service import Observers
from atoll.syncer.serving.outbox import Outbox
from atoll.syncer.serving.relay import Relay
from atoll.syncer.serving.served_run import ServedRun
from atoll.syncer.serving.throttled_log import ThrottledLog
from atoll.syncer.shard.host import ShardHost
from atoll.syncer.shard.stream_messages import (
    PULSE_S,
    TO_SHARD,
    SessionClosed,
    SessionOpened,
    SessionOver,
    ShardHello,
    ShardNotice,
    ShardPulse,
    ShardRefused,
    ShardWelcome,
    SiteTickets,
)
from atoll.syncer.shard.versions import Published
from atoll.syncer.workers.setup import MachineSetup
from atoll.tensors.layout import make_layout

SHARD_CALL = f"/{wire_channel.CONTROL}/Shard"
CALLS_MAX = 8192
GOODBYE_S = 1.0


class _ShardOfRun(ServedRun):
    """One shard's part of the model, which observers download from it."""

    def __init__(self, run_id: str, host: ShardHost) -> None:
        super().__init__(run_id)
        self._host = host

    def published(self) -> Mapping[int, Published]:
        return self._host.published

    def learners_ns(self) -> int:
        return self._host.learners_ns


class HostedShard:
    """Serves one shard for as long as its stream to the syncer lasts.

    Args:
        setup: The setup of this machine's workers.
        number: The shard's number.
        fds: The descriptors on which the connections of learners and observers arrive.
        reserve: Spare file descriptors.
        fail: Receives the exceptions that end the worker.
    """

    def __init__(
        self,
        setup: MachineSetup,
        number: int,
        fds: EntranceFds,
        reserve: DescriptorReserve,
        fail: Callable[[BaseException], None],
    ) -> None:
        run_id = setup.syncer.run_id
        self._setup = setup
        self._number = number
        self._fds = fds
        self._outbox = Outbox()
        self._is_run_over = False
        self._host = ShardHost(
            run_id,
            setup.placement,
            reserve,
            dispatch=self._outbox.send,
            fail=fail,
            notice=self._notice,
            bytes_s=setup.bytes_s,
        )
        self._observers = Observers(_ShardOfRun(run_id, self._host))
        self._relay = Relay()
        log = ThrottledLog(self._notice)
        self._access_control = AccessControl(digest_of(setup.syncer.token), self._relay, log.write)
        self._server = grpc.aio.server(
            handlers=(self._host.handlers(), self._observers.bulk_handlers()),
            interceptors=(self._access_control,),
            options=wire_channel.BULK_OPTIONS + wire_channel.SERVER_OPTIONS,
            maximum_concurrent_rpcs=CALLS_MAX,
        )

    async def serve(self) -> None:
        """Serve until the run is over, and observers have downloaded its final model.

        Raises:
            SyncerGoneError: The stream has ended earlier, or the syncer does not accept this shard now.
            RunError: The syncer will never accept this shard.
        """
        await self._follow_syncer()
        await self._observers.last_fetches(lambda text: None)
        self._host.leave()
        await close_port(self._server, GOODBYE_S)
        await asyncio.to_thread(self._host.close)  # It may still be removing an old checkpoint.

    async def _follow_syncer(self) -> None:
        setup = self._setup
        syncer = Endpoint(setup.syncer)
        hello = ShardHello(__version__, setup.syncer.run_id, self._number, setup.placement.machines, setup.address)
        self._outbox.send(hello)
        async with await syncer.channel(wire_channel.CONTROL_OPTIONS) as channel:
            call = channel.stream_stream(SHARD_CALL)(metadata=syncer.metadata)
            writer = asyncio.create_task(self._write(call))
            pulses = asyncio.create_task(self._send_pulses())
            with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
                await self._read(call)
            writer.cancel()
            pulses.cancel()
            if not self._is_run_over:
                raise syncer.failure(await call.code(), await call.details())

    async def _send_pulses(self) -> None:
        while True:
            await asyncio.sleep(PULSE_S)
            self._outbox.send(ShardPulse())

    async def _write(self, call: Any) -> None:
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # The reader reports the failure.
            await self._outbox.deliver(call)

    async def _read(self, call: Any) -> None:
        while (data := await call.read()) is not grpc.aio.EOF:
            for kind, body in codec.unseal(data):
                await self._receive(TO_SHARD.read(kind, body))

    async def _receive(self, message: Any) -> None:
        match message:
            case ShardRefused(for_now=True):
                raise SyncerGoneError(message.reason)
            case ShardRefused():
                raise RunError(f"the syncer at {self._setup.syncer.address} refuses this machine: {message.reason}")
            case ShardWelcome():
                await self._begin(message)
            case SiteTickets():
                self._access_control.update(message.tickets)
            case RunOver():
                self._is_run_over = True
                self._observers.end(over=True)
            case _:
                self._perform(message)

    def _perform(self, message: SessionOpened | SessionClosed | SessionOver | ShardAction) -> None:
        match message:
            case SessionOpened():
                self._host.session_opened(message.session, message.site, message.bytes_s)
            case SessionClosed():
                self._host.session_closed(message.session)
            case SessionOver():
                self._host.session_over(message.session)
            case _:
                self._host.perform(message)
        if isinstance(message, Save):
            self._observers.checkpoint_begins()

    async def _begin(self, welcome: ShardWelcome) -> None:
        """Start serving learners. Connections that have arrived earlier are waiting in the handover."""
        config = RunConfig.from_dict(dict(welcome.settings))
        layout = make_layout(welcome.tensors, config.fragments, welcome.extra)
        self._host.begin(
            Opened(config, layout, ()),
            RunDir(parse_location(self._setup.run_dir), config.run_id),
            init=Path(welcome.init) if welcome.init else None,
            keep=welcome.keep_contributions,
            part=self._number,
        )
        port = open_port(self._server, wire_channel.LOOPBACK, 0, self._setup.syncer.tls)
        await self._server.start()
        self._entrance = Entrance(self._fds, port, self._relay, self._number)

    def _notice(self, text: str) -> None:
        self._outbox.send(ShardNotice(text))
