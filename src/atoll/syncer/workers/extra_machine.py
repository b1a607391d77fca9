"""Hosts shards for a syncer on another machine, for `atoll shard`.

It waits for a syncer that has a model, and runs workers for as long as that syncer lasts. The next syncer may use
another number of machines, so the placement is chosen anew each time.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

import grpc

from atoll.common.files.bucket import Location
from atoll.common.host.open_files_limit import raise_limit
from atoll.common.host.priority import yield_to_training
from atoll.common.stdio import ending_signals
from atoll.common.version import __version__
from atoll.common.wait_notice import WaitNotice
from atoll.errors import ConfigError, RunError, SyncerGoneError
from atoll.network.endpoint import Endpoint
from atoll.network.route import HopError
from atoll.protocol import channel as wire_channel
from atoll.protocol.bulk_messages import OBSERVED, Observed, ObserveQuery
from atoll.protocol.codec import encode
from atoll.protocol.config import SYNCER_WAIT_NS, RunConfig
from atoll.protocol.messages import RefusalKind
from atoll.protocol.ticket import Access, is_known_to_be_over
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.directory.run_directory import open_rundir
from atoll.syncer.memory_budget import check_memory
from atoll.syncer.serving.credentials import reachable_address
from atoll.syncer.serving.router import Router
from atoll.syncer.workers.placement import Placement
from atoll.syncer.workers.setup import MachineSetup
from atoll.syncer.workers.supervisor import Supervisor
from atoll.tensors.layout import make_layout

RETRY_S = 1.0
RESPONSE_TIMEOUT_S = 30.0
INTERRUPTED = 130
LINGER_S = 8.0
"""Time from a signal to the exit, unless the syncer exits before. A container is killed after 10 s."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineOptions:
    """Options of `serve_machine`."""

    syncer: Access
    """The syncer's address, and the owner's credentials, including the certificate's key."""
    run_dir: Location
    """The place for checkpoints: the run's store if this machine can reach it, or else a directory of its own."""
    number: int
    """Number of this machine, from 1. The syncer's own is 0."""
    cores: int
    show: Callable[[str], None]
    """Prints a message for the user."""
    host: str = wire_channel.LOOPBACK
    port: int = 0
    advertise: str | None = None
    """The address that learners use instead, such as a forwarded port or a URL."""
    bytes_s: float | None = None
    """Bandwidth limit for both directions together."""
    syncer_wait_s: float = SYNCER_WAIT_NS / 1e9


def serve_machine(options: MachineOptions) -> int:
    """Host shards until the run is over or a signal arrives, and return the exit status. Raises AtollError."""
    wire_channel.check_listening(options.host, options.syncer.token)
    yield_to_training()
    raise_limit()
    has_url = options.advertise is not None and wire_channel.is_url(options.advertise)
    with closing(Router(options.host, options.port, websocket=has_url)) as router:
        router.start()
        return asyncio.run(_ExtraMachine(options, router).run())


class _ExtraMachine:
    def __init__(self, options: MachineOptions, router: Router) -> None:
        self._options = options
        self._router = router
        self._address = reachable_address(options.host, router.port, options.advertise)
        self._run_id: str | None = None
        """The run for which this machine's directory has been opened."""
        self._has_workers = False
        self._is_leaving = False
        self._answered_s = time.monotonic()
        """When a syncer last answered."""

    async def run(self) -> int:
        serving = asyncio.create_task(self._serve_syncers())
        for number in ending_signals():
            asyncio.get_running_loop().add_signal_handler(number, self._on_signal, serving)
        self._options.show(f"learners must be able to reach this machine at {self._address}")
        await asyncio.wait([serving])
        return INTERRUPTED if serving.cancelled() else serving.result()

    def _on_signal(self, serving: asyncio.Task[int]) -> None:
        """Exit soon. If the syncer has received the same signal, it needs these shards for its last checkpoint."""
        lingers = self._has_workers and not self._is_leaving
        self._is_leaving = True
        asyncio.get_running_loop().call_later(LINGER_S if lingers else 0, serving.cancel)

    async def _serve_syncers(self) -> int:
        notice = WaitNotice(self._options.show)
        while not self._is_leaving:
            try:
                await self._run_workers(await self._observe())
                return 0
            except SyncerGoneError as error:
                if await asyncio.to_thread(is_known_to_be_over, self._options.run_dir):
                    return 0
                self._check_may_wait(error)
                notice.show(f"waiting for the syncer at {self._options.syncer.address} ({error})")
            await asyncio.sleep(RETRY_S)
        return INTERRUPTED

    def _check_may_wait(self, error: SyncerGoneError) -> None:
        address = self._options.syncer.address
        if isinstance(error, HopError) and error.final:
            raise RunError(f"cannot join the run at {address}. {error}")
        waited_s = time.monotonic() - self._answered_s
        if waited_s > self._options.syncer_wait_s:
            raise SyncerGoneError(
                f"no syncer at {address} has answered for {waited_s:.0f} s ({error}); repeat this command once one does"
            )

    async def _observe(self) -> Observed:
        """Return the description of the run. Raises SyncerGoneError if no syncer answers."""
        syncer = Endpoint(self._options.syncer)
        query = encode(ObserveQuery(PROTOCOL_VERSION, __version__))
        async with await syncer.channel(wire_channel.CONTROL_OPTIONS) as channel:
            observe = channel.unary_unary(f"/{wire_channel.CONTROL}/Observe")
            try:
                answer = await observe(query, metadata=syncer.metadata, timeout=RESPONSE_TIMEOUT_S)
            except grpc.aio.AioRpcError as error:
                raise syncer.failure(error.code(), error.details()) from None
        self._answered_s = time.monotonic()
        return OBSERVED.read(answer)

    async def _run_workers(self, observed: Observed) -> None:
        """Host this machine's shards until the run is over. Raises SyncerGoneError if the syncer ends before."""
        if observed.refusal is not None:
            if observed.refusal.kind is RefusalKind.FINISHED:
                return
            raise SyncerGoneError(observed.refusal.message)
        options = self._options
        setup = MachineSetup(
            syncer=options.syncer._replace(run_id=observed.run_id),
            run_dir=str(options.run_dir),
            address=self._address,
            placement=self._place_shards(observed),
            bytes_s=options.bytes_s,
        )
        options.show(setup.placement.describe())
        self._has_workers = True
        try:
            await Supervisor(setup, self._router, options.show).run()
        finally:
            self._has_workers = False
            self._answered_s = time.monotonic()

    def _place_shards(self, observed: Observed) -> Placement:
        """Return this machine's placement. Raises SyncerGoneError if it must wait, and AtollError if it cannot help."""
        options = self._options
        if options.number >= observed.machines:
            raise ConfigError(
                f"number={options.number} must be below the syncer's --syncer-machines, which is {observed.machines}"
            )
        if not observed.tensors:
            raise SyncerGoneError("no learner has joined yet")
        config = RunConfig.from_dict(dict(observed.settings))
        placement = Placement(config.shards, options.cores, observed.machines, options.number)
        if any(observed.shards[shard] for shard in placement.shards):
            raise SyncerGoneError(f"machine {options.number} is already connected; each needs a --number of its own")
        layout = make_layout(observed.tensors, config.fragments, observed.extra)
        check_memory(config, layout, observed.sites, placement, observed.memory_bytes)
        if self._run_id != observed.run_id:  # Later, an outage of the store must not end this command.
            open_rundir(options.run_dir, observed.run_id)
            self._run_id = observed.run_id
        return placement
