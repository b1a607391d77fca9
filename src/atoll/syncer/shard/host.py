"""Runs one shard: its threads and its bulk service.

The syncer runs a shard in its own process, unless the run has several; then workers host them (syncer/workers/).
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import grpc
import numpy as np
from threadpoolctl import threadpool_limits

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.messages import SessionId
from atoll.storage.directory.run_directory import RunDir
from atoll.storage.models.initial_model import load_fragment
from atoll.syncer.machine.events import BulkProgress, ShardAction, SyncerEvent
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.persistence.bootstrap import Opened
from atoll.syncer.shard.arrivals import Arrival, InspectedRange
from atoll.syncer.shard.bulk_service import BulkService
from atoll.syncer.shard.driver import ShardDriver
from atoll.syncer.shard.rate_limits import RateLimit
from atoll.syncer.shard.versions import Published
from atoll.syncer.workers.placement import Placement
from atoll.tensors.ranges import values_of
from atoll.tensors.shard_parts import layout_of, parts_of


class ShardHost:
    """Owns the threads, the bulk service and the `ShardDriver` of one shard.

    Args:
        run_id: The run that it serves.
        placement: The shards of this machine, which share its cores, memory and link.
        reserve: Spare file descriptors.
        dispatch: Receives the events for the state machine.
        fail: Receives exceptions that only a bug can cause.
        notice: Logs a message for the user.
        bytes_s: The machine's bandwidth limit for both directions together.
    """

    def __init__(
        self,
        run_id: str,
        placement: Placement,
        reserve: DescriptorReserve,
        *,
        dispatch: Callable[[SyncerEvent], None],
        fail: Callable[[BaseException], None],
        notice: Callable[[str], None],
        bytes_s: float | None = None,
    ) -> None:
        self._local_shards = len(placement.shards)
        self._reserve = reserve
        self._dispatch = dispatch
        self._fail = fail
        self._notice = notice
        threadpool_limits(1, "blas")  # The pool uses all cores, and threads of BLAS would change its rounding.
        self._pool = ThreadPool(placement.threads_per_shard)
        # Merges have their own pool. One job can take a second, and uploads queued behind it would look slow.
        self._merge_pool = ThreadPool(self._pool.threads)
        self._bulk = BulkService(run_id, self._pool, self._uploaded, lambda session: dispatch(BulkProgress(session)))
        self._bulk.caps.whole = None if bytes_s is None else RateLimit(bytes_s / self._local_shards)
        self._shard: ShardDriver | None = None

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers of the bulk service."""
        return self._bulk.handlers()

    @property
    def published(self) -> Mapping[int, Published]:
        """The updates that are served, by fragment."""
        return {} if self._shard is None else self._shard.published

    @property
    def learners_ns(self) -> int:
        """Time at which a learner last moved bytes."""
        return self._bulk.learners_ns

    missing = ()
    """Shards that are offline: none, because this one is in the same process."""

    def begin(self, opened: Opened, rundir: RunDir, *, init: Path | None, keep: bool, part: int | None = None) -> None:
        """Start the shard once the run has a model. `ShardDriver` describes the keyword arguments."""
        config = opened.config
        whole = opened.layout
        layout = whole if part is None else layout_of(whole, parts_of(whole, config.shards)[part])

        def read(fragment: int) -> np.ndarray:
            assert init is not None
            return load_fragment(init, whole.fragments[fragment], values_of(layout.fragments[fragment]))

        self._shard = ShardDriver(
            config,
            layout,
            rundir,
            self._bulk,
            self._merge_pool,
            self._reserve,
            init=None if init is None else read,
            dispatch=self._dispatch,
            fail=self._fail,
            notice=self._notice,
            keep=keep,
            part=part,
            local_shards=self._local_shards,
        )

    def perform(self, action: ShardAction) -> None:
        """Carry out an action of the state machine on the bytes."""
        assert self._shard is not None
        self._shard.perform(action)

    def _uploaded(self, arrival: Arrival, inspected: Sequence[InspectedRange]) -> None:
        assert self._shard is not None
        self._shard.uploaded(arrival, inspected)

    # ------------------------------------------------------------ sessions

    def session_opened(self, session: SessionId, site: str = "", bytes_s: float = 0.0) -> None:
        """Let a session move bytes after its Welcome. Its whole site shares the limit `bytes_s`, unless that is 0."""
        self._bulk.sessions.opened(session)
        self._bulk.caps.add(session, site, bytes_s)

    def session_closed(self, session: SessionId) -> None:
        """Record that a stream of this session ended."""
        self._bulk.sessions.closed(session)

    def session_over(self, session: SessionId) -> None:
        """Forget a session that is over and has no open contributions."""
        self._bulk.forget(session)

    # ------------------------------------------------------------ the end

    def end(self) -> None:
        """Do nothing: there is no other process to notify that the run is over."""

    def leave(self) -> None:
        """End the transfers, because the process exits."""
        self._bulk.end_streams()

    def close(self) -> None:
        """Wait for the work in progress."""
        if self._shard is not None:
            self._shard.close()
        self._merge_pool.close()
        self._pool.close()
