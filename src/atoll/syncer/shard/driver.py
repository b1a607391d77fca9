"""Carries out the syncer's actions on the bytes of one shard.

Transfers run in the event loop (bulk_service.py), and a thread pool checks their bytes. Merges and checkpoints have a
thread each, so that neither delays the other.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import assert_never

import numpy as np

from atoll.common.files.store_errors import StoreRetry, is_store_away
from atoll.common.host.cores import ThreadLoad
from atoll.common.thread_pool import ThreadPool
from atoll.errors import RunError
from atoll.method.rules import MERGE_RULES
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId
from atoll.storage.checkpoints.files import Tensors
from atoll.storage.directory.run_directory import RunDir
from atoll.storage.logs.kept_contributions import KeptPart, keep_base, keep_contribution, keep_delta
from atoll.syncer.machine.events import (
    Accept,
    ContributionArrived,
    Discard,
    DropValues,
    ExpectValues,
    Hold,
    Load,
    Loaded,
    Merge,
    MergeDone,
    Prune,
    Publish,
    Save,
    ShardAction,
    SyncerEvent,
    ValuesArrived,
)
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.persistence.log_once import LogOnce
from atoll.syncer.shard.arrivals import Arrival, InspectedRange, norm, sketch_of, tensor_norms
from atoll.syncer.shard.bulk_service import BulkService
from atoll.syncer.shard.checkpointer import Checkpointer
from atoll.syncer.shard.merge_thread import MergeThread
from atoll.syncer.shard.merger import Merger, Sent
from atoll.syncer.shard.versions import NOTHING, FragmentValues, Published
from atoll.syncer.shard.worker_thread import WorkerThread
from atoll.tensors.hashing import digest_text
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import values_of

RETRY_S = 2.0

ReadInit = Callable[[int], np.ndarray]
"""Reads a fragment of the initial model file, fp32."""


class ShardDriver:
    """Stores all bytes of a run, or one part of every fragment.

    Args:
        config: The run's settings.
        layout: The fragments, or only this shard's parts of them.
        rundir: The store for checkpoints and audit files.
        service: Receives uploads and serves updates.
        pool: The threads that merge.
        reserve: Spare file descriptors.
        init: Reads version 0, unless a learner uploads it.
        dispatch: Receives the events for the state machine.
        fail: Receives the exceptions that end the syncer: bugs, and a RunError for an unreadable checkpoint.
        notice: Logs a message for the user.
        keep: Whether to keep contributions for an audit.
        part: The shard's number if the run has several. Such a shard reports the digests of its ranges instead of a
            single hash.
        local_shards: The number of shards that share this machine's memory.
    """

    def __init__(
        self,
        config: RunConfig,
        layout: Layout,
        rundir: RunDir,
        service: BulkService,
        pool: ThreadPool,
        reserve: DescriptorReserve,
        *,
        init: ReadInit | None,
        dispatch: Callable[[SyncerEvent], None],
        fail: Callable[[BaseException], None],
        notice: Callable[[str], None],
        keep: bool,
        part: int | None = None,
        local_shards: int = 1,
    ) -> None:
        self._config = config
        self._layout = layout
        self._service = service
        self._init = init
        self._dispatch = dispatch
        self._audit_folder = rundir.contributions if keep else None
        self._part = part
        self._run = rundir.path
        self._fail = fail
        self._log_once = LogOnce(notice)
        self._load_retry = StoreRetry(notice)
        self._transfer_load = ThreadLoad()
        self._merger = Merger(config, layout, pool, digest_text if part is None else bytes.hex)
        self._merge_thread = MergeThread(reserve, fail, pool)
        self._audit_thread = WorkerThread(reserve, fail)
        self._checkpoint_thread = WorkerThread(reserve, fail)
        self._checkpointer = Checkpointer(
            rundir.path, part or 0, self._merger, self._checkpoint_thread, dispatch, notice, local_shards
        )
        self._committed: dict[int, FragmentValues] = {}
        """The committed versions."""
        self._uncommitted: dict[int, FragmentValues] = {}
        """Versions from a merge or an upload that are not committed."""
        self._loaded: dict[int, FragmentValues] = {}
        """Versions from a checkpoint, while their fragments are not recovered."""
        self._value_requests: dict[int, ExpectValues] = {}
        self._load: Load | None = None
        self._closed = False

    def perform(self, action: ShardAction) -> None:
        """Carry out an action of the syncer's state machine."""
        match action:
            case Accept():
                self._accept(action)
            case Hold():
                self._service.uploads.hold(action.id, action.admission)
            case Discard():
                self._service.uploads.discard(action.id)
            case Merge():
                self._merge(action)
            case Publish():
                self._publish(action)
            case ExpectValues():
                self._expect_values(action)
            case DropValues():
                self._drop_values(action.fragment)
            case _:
                self._perform_on_checkpoints(action)

    def _perform_on_checkpoints(self, action: Save | Load | Prune) -> None:
        match action:
            case Save():
                is_version_0 = not self._committed  # It is saved before its commit.
                self._checkpointer.save(action, self._uncommitted if is_version_0 else self._committed)
            case Load():
                self._begin_load(action)
            case Prune():
                self._checkpointer.prune(action)
            case _:
                assert_never(action)

    def _stores(self, fragment: int) -> bool:
        """Return whether this shard stores a part of the fragment. If not, it reports every action as done at once."""
        return bool(self._merger.grids[fragment].ranges)

    def _accept(self, action: Accept) -> None:
        grid = self._merger.grids[action.id.fragment]
        kind = self._config.payload
        if not self._stores(action.id.fragment):
            self._dispatch(
                ContributionArrived(action.id, "", hash_ok=True, finite=True, norm=0.0, admission=action.admission)
            )
            return
        is_audited = self._audit_folder is not None
        self._service.uploads.accept(Arrival(action.id, action.announce, grid, kind, action.admission, is_audited))

    def _retry_if_failed(self, what: str, result: object, retry: Callable[[], None]) -> bool:
        """Return whether a job's result is an OSError. If so, log `what` once, and call `retry` later."""
        error = result if isinstance(result, OSError) else None
        self._log_once.report(f"{what}, and the syncer keeps trying", error)
        if error is None:
            return False

        def retry_unless_closed() -> None:
            if not self._closed:
                retry()

        asyncio.get_running_loop().call_later(RETRY_S, retry_unless_closed)
        return True

    # ------------------------------------------------------------ values from a file, a learner or a checkpoint

    def _expect_values(self, action: ExpectValues) -> None:
        """Begin to get a fragment's values, from the initial model file or from a learner's upload."""
        fragment = action.fragment
        self._drop_values(fragment)
        self._value_requests[fragment] = action
        if not self._stores(fragment):
            self._dispatch(ValuesArrived(fragment, action.turn, sound=True))
        elif action.session is None:
            self._restore(action, None)
        else:
            key = ContributionId(action.session, fragment, 0)
            grid, kind = self._merger.format_of(fragment, exact=action.exact)
            self._service.uploads.accept(Arrival(key, None, grid, kind, admission=action.turn))

    def _drop_values(self, fragment: int) -> FragmentValues | None:
        """End a request for values; return the version that is waiting for its commit, if any."""
        wanted = self._value_requests.pop(fragment, None)
        if wanted is not None and wanted.session is not None:
            self._service.uploads.discard(ContributionId(wanted.session, fragment, 0))
        return self._uncommitted.pop(fragment, None)

    def _restore(self, action: ExpectValues, payload: np.ndarray | None) -> None:
        """Build a version from an uploaded payload or, if that is None, from the initial model file."""
        fragment = action.fragment

        def work() -> FragmentValues | None:
            theta = self._init(fragment) if payload is None and self._init is not None else None
            return self._merger.restore(fragment, Tensors(theta, None, payload), exact=action.exact)

        def done(new_values: FragmentValues | OSError | None) -> None:
            if self._value_requests.get(fragment) is not action:
                return
            if self._retry_if_failed("values cannot be loaded", new_values, partial(self._restore, action, payload)):
                return
            if isinstance(new_values, FragmentValues):
                self._uncommitted[fragment] = new_values
                update_hash = self._merger.hash_text(new_values.update.digests)
                self._dispatch(ValuesArrived(fragment, action.turn, sound=True, update_hash=update_hash))
            else:
                self._dispatch(ValuesArrived(fragment, action.turn, sound=False))

        self._merge_thread.try_run(work, done)

    def _begin_load(self, action: Load) -> None:
        """Drop all values in memory, and load a checkpoint. A later Load cancels this one."""

        def done(result: tuple[Loaded, dict[int, FragmentValues]] | OSError) -> None:
            if self._load is not action:
                return
            if isinstance(result, OSError):
                self._checkpoint_thread.run(partial(is_store_away, self._run), partial(retry_later, result))
                return
            self._load_retry.record_success()
            answer, self._loaded = result
            self._dispatch(answer)

        def retry_later(error: OSError, is_away: bool) -> None:
            try:
                self._load_retry.record_failure(error, is_store_away=is_away)
            except RunError as final_error:
                self._fail(final_error)
                return
            asyncio.get_running_loop().call_later(RETRY_S, attempt)

        def attempt() -> None:
            if self._load is action and not self._closed:
                self._checkpointer.load(action, done)

        for fragment in range(len(self._merger.grids)):
            self._drop_values(fragment)
        self._load = action
        self._committed = {}
        self._loaded = {}
        self._service.updates.withdraw()
        attempt()

    # ------------------------------------------------------------ uploads

    def uploaded(self, arrival: Arrival, inspected: Sequence[InspectedRange]) -> None:
        """Report an upload whose bytes have all arrived. `inspected` is empty if they never matched their digests."""
        key = arrival.id
        sound = bool(inspected)
        finite = all(result.is_finite for result in inspected)
        if arrival.announce is not None:
            arrival.norms = tensor_norms(arrival.grid.ranges, inspected) if sound and finite else ()
            event = ContributionArrived(
                key,
                self._merger.hash_text(arrival.digests),
                hash_ok=sound,
                finite=finite,
                norm=norm(tensor_norm * tensor_norm for tensor_norm in arrival.norms),
                admission=arrival.admission,
                wire_bytes=arrival.size_bytes,
                sketch=sketch_of(inspected, self._part or 0),
            )
            self._dispatch(event)
        elif sound and finite:
            self._restore(self._value_requests[key.fragment], arrival.payload)
        else:
            self._dispatch(ValuesArrived(key.fragment, arrival.admission, sound=False))

    # ------------------------------------------------------------ merge and serve

    def _merge(self, action: Merge) -> None:
        """Merge in the background, and answer with MergeDone. The result waits in `_uncommitted` for its Publish."""
        if not self._stores(action.fragment):
            self._dispatch(MergeDone(action.slot, finite=True, update_hash="", update_bytes=0, delta_norm=0.0))
            return
        state = self._committed[action.fragment]
        arrivals = [self._service.uploads.arrived(weighted.id) for weighted in action.inputs]
        sent = []
        for arrival, weighted in zip(arrivals, action.inputs, strict=True):
            assert arrival.payload is not None
            assert arrival.announce is not None
            sent.append(Sent(arrival.payload, arrival.norms, weighted.weight, weighted.clip, arrival.announce.decay))
        # An audit cannot repeat the orthogonalization bit for bit on other hardware, so its result is kept too.
        keeps_delta = self._audit_folder is not None and MERGE_RULES[self._config.merge].orthogonalizes
        delta = np.empty(self._layout.fragments[action.fragment].parameters.size, np.float32) if keeps_delta else None

        def on_merged(result: tuple[MergeDone, FragmentValues | None] | OSError) -> None:
            if self._retry_if_failed("a merge gets no memory", result, lambda: self._merge(action)):
                return
            assert not isinstance(result, OSError)
            done, new_values = result
            load = self._transfer_load.sample()
            done = replace(done, transfer_load=load.busy, transfer_cpu_load=load.running)
            if new_values is not None:
                self._uncommitted[action.fragment] = new_values
            # The answer waits for the audit files, so that no committed merge lacks them after a crash.
            if self._audit_folder is not None:
                self._write_audit_files_then_answer(
                    partial(self._write_audit_files, action, state, arrivals, delta), done
                )
            else:
                self._dispatch(done)

        def merge() -> tuple[MergeDone, FragmentValues | None]:
            with self._merge_thread.merging():
                return self._merger.merge(action, state, sent, delta)

        self._merge_thread.try_run(merge, on_merged)

    def _write_audit_files(
        self, action: Merge, base: FragmentValues, arrivals: Sequence[Arrival], delta: np.ndarray | None
    ) -> None:
        """Keep the inputs of a merge for an audit."""
        folder = self._audit_folder
        assert folder is not None
        fragment = self._layout.fragments[action.fragment]
        kept_part = None if self._part is None else KeptPart(self._part, values_of(fragment))
        if not base.merged:
            keep_base(folder, action.slot, action.version.term, base.theta, base.momentum, kept_part)
        if delta is not None:
            keep_delta(folder, action.slot, action.version.term, delta, kept_part)
        for arrival in arrivals:
            assert arrival.announce is not None
            assert arrival.payload is not None
            parameter_bytes = fragment.parameters.payload_bytes(arrival.kind)
            keep_contribution(
                folder,
                arrival.id,
                arrival.announce,
                arrival.payload.data,
                arrival.kind,
                digest_text(arrival.digests),
                parameter_bytes,
                kept_part,
            )

    def _write_audit_files_then_answer(self, keep: Callable[[], None], done: MergeDone) -> None:
        """Save the audit files, then answer. Retry if the store is unreachable; skip them if it is full."""

        def on_written(error: OSError | None) -> None:
            what = "a contribution cannot be kept for the audit"
            if isinstance(error, BlockingIOError | FileNotFoundError):
                self._retry_if_failed(what, error, partial(self._write_audit_files_then_answer, keep, done))
            else:
                self._log_once.report(what, error)
                self._dispatch(done)

        self._audit_thread.try_run(keep, on_written)

    def _publish(self, action: Publish) -> None:
        """Make a committed version current, and serve it. It comes from a merge, an upload or a checkpoint."""
        fragment = action.fragment
        update = NOTHING
        new_values = self._drop_values(fragment)
        loaded = self._loaded.pop(fragment, None)
        if self._stores(fragment):
            state = loaded if new_values is None else new_values
            assert state is not None, "only values that this shard has reported are committed"
            self._committed[fragment] = state
            update = state.update
            self._checkpointer.limit_memory(fragment)
        merged = dict(action.merged)
        served = Published(action.version, action.slot, update.data, update.hash, update.digests, merged, update.chain)
        self._service.updates.publish(fragment, served)

    @property
    def published(self) -> Mapping[int, Published]:
        """The updates of all fragments; empty while one is missing."""
        published = self._service.updates.published
        return published if len(published) == len(self._merger.grids) else {}

    def close(self) -> None:
        """Wait for the work in progress and drop its results."""
        self._closed = True
        self._checkpointer.abandon()
        for thread in (self._merge_thread, self._audit_thread, self._checkpoint_thread):
            thread.close()
