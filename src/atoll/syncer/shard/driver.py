"""Carries out the syncer's actions on the bytes of one shard.

Transfers run in the event loop (bulk_service.py), and a thread pool checks their bytes. Merges and checkpoints have a
thread each, so that neither delays the other.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import assert_never

import numpy as np

from atoll.common.thread_pool import ThreadPool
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
from atoll.syncer.shard.bulk_service import BulkService, Published
from atoll.syncer.shard.checkpointer import Checkpointer
from atoll.syncer.shard.merge_thread import MergeThread
from atoll.syncer.shard.merger import Merger, Sent
from atoll.syncer.shard.versions import NOTHING, State
from atoll.tensors.hashing import digest_text
from atoll.tensors.layout import Layout
from atoll.tensors.ranges import values_of

RETRY_S = 2.0

ReadInit = Callable[[int], np.ndarray]
"""Reads a fragment of the initial model file, fp32."""


class Shard:
    """Stores all bytes of a run, or one part of every fragment.

    part: the shard's number if the run has several; `layout` then describes only its part. Such a shard reports the
    digests of its ranges instead of a single hash. dispatch: receives the events. notice: logs a user message.
    keep: keep contributions for an audit.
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
    ) -> None:
        self._config = config
        self._layout = layout
        self._rundir = rundir
        self._service = service
        self._init = init
        self._dispatch = dispatch
        self._keeps = keep
        self._part = part
        self._log_once = LogOnce(notice)
        self._merger = Merger(config, layout, pool, digest_text if part is None else bytes.hex)
        self._threads = self._merging, self._keeping, saving = [MergeThread(reserve, fail) for _ in range(3)]
        self._checkpointer = Checkpointer(rundir.path, part or 0, self._merger, saving, dispatch, notice)
        self._states: dict[int, State] = {}
        """The committed versions."""
        self._made: dict[int, State] = {}
        """Versions from a merge or an upload that are not committed."""
        self._loaded: dict[int, State] = {}
        """Versions from a checkpoint, while their fragments are not recovered."""
        self._wanted: dict[int, ExpectValues] = {}
        self._load: Load | None = None
        self._closed = False

    def perform(self, action: ShardAction) -> None:
        """Carry out an action of the syncer's state machine."""
        match action:
            case Accept():
                self._accept(action)
            case Hold():
                self._service.hold(action.id, action.admission)
            case Discard():
                self._service.discard(action.id)
            case Merge():
                self._merge(action)
            case Publish():
                self._publish(action)
            case ExpectValues():
                self._expect_values(action)
            case DropValues():
                self._drop_values(action.fragment)
            case Save():
                self._checkpointer.save(action, self._states or self._made)  # version 0 is saved before its commit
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
            self._dispatch(ContributionArrived(action.id, "", True, True, 0.0, action.admission))
            return
        self._service.accept(Arrival(action.id, action.announce, grid, kind, admission=action.admission))

    def _failed(self, what: str, result: object, retry: Callable[[], None]) -> bool:
        """Return whether a job has failed with an OSError. If so, it is reported once, and repeated later."""
        self._log_once.report(f"{what}, and the syncer keeps trying", result if isinstance(result, OSError) else None)
        if isinstance(result, OSError):
            asyncio.get_running_loop().call_later(RETRY_S, lambda: None if self._closed else retry())
        return isinstance(result, OSError)

    # ------------------------------------------------------------ values from a file, a learner or a checkpoint

    def _expect_values(self, action: ExpectValues) -> None:
        fragment = action.fragment
        self._drop_values(fragment)
        self._wanted[fragment] = action
        if not self._stores(fragment):
            self._dispatch(ValuesArrived(fragment, action.turn, True))
        elif action.session is None:
            self._restore(action, None)
        else:
            key = ContributionId(action.session, fragment, 0)
            (grid, kind) = self._merger.format_of(fragment, exact=action.exact)
            self._service.accept(Arrival(key, None, grid, kind, admission=action.turn))

    def _drop_values(self, fragment: int) -> State | None:
        """End a request for values; return the version that is waiting for its commit, if any."""
        wanted = self._wanted.pop(fragment, None)
        if wanted is not None and wanted.session is not None:
            self._service.discard(ContributionId(wanted.session, fragment, 0))
        return self._made.pop(fragment, None)

    def _restore(self, action: ExpectValues, payload: np.ndarray | None) -> None:
        """Build a version from an uploaded payload or, if that is None, from the initial model file."""
        fragment = action.fragment

        def work() -> State | None:
            theta = self._init(fragment) if payload is None and self._init is not None else None
            return self._merger.restore(fragment, Tensors(theta, None, payload), exact=action.exact)

        def done(made: State | OSError | None) -> None:
            wanted = self._wanted.get(fragment) is action
            if not wanted or self._failed("values cannot be loaded", made, lambda: self._restore(action, payload)):
                return
            if isinstance(made, State):
                self._made[fragment] = made
                self._dispatch(ValuesArrived(fragment, action.turn, True, self._merger.hash_text(made.update.digests)))
            else:
                self._dispatch(ValuesArrived(fragment, action.turn, False))

        self._merging.write(work, done)

    def _begin_load(self, action: Load) -> None:
        def done(result: tuple[Loaded, dict[int, State]] | OSError) -> None:
            if self._load is action and not self._failed("a checkpoint cannot be read", result, retry):
                assert not isinstance(result, OSError)
                answer, self._loaded = result
                self._dispatch(answer)

        def retry() -> None:
            if self._load is action:
                self._checkpointer.load(action, done)

        for fragment in range(len(self._merger.grids)):
            self._drop_values(fragment)
        self._load = action
        self._states = {}
        self._loaded = {}
        self._service.withdraw()
        retry()

    # ------------------------------------------------------------ uploads

    def uploaded(self, arrival: Arrival, inspected: Sequence[InspectedRange]) -> None:
        """Report an upload whose bytes have all arrived. `inspected` is empty if they never matched their digests."""
        key = arrival.id
        sound = bool(inspected)
        finite = all(math.isfinite(each) for row in inspected for sums in row.sums for each in sums)
        if arrival.announce is not None:
            arrival.norms = tensor_norms(arrival.grid.ranges, inspected) if sound and finite else ()
            length = norm(each * each for each in arrival.norms)
            hashed = self._merger.hash_text(b"".join(each.digest for each in inspected))
            found = ContributionArrived(key, hashed, sound, finite, length, arrival.admission, arrival.size_bytes)
            self._dispatch(replace(found, sketch=sketch_of(inspected, self._part or 0)))
        elif sound and finite:
            self._restore(self._wanted[key.fragment], arrival.payload)
        else:
            self._dispatch(ValuesArrived(key.fragment, arrival.admission, False))

    # ------------------------------------------------------------ merge and serve

    def _merge(self, action: Merge) -> None:
        if not self._stores(action.fragment):
            self._dispatch(MergeDone(action.slot, True, "", 0, 0.0))
            return
        state = self._states[action.fragment]
        arrivals = [self._service.arrived(each.id) for each in action.inputs]
        sent = []
        for arrival, each in zip(arrivals, action.inputs, strict=True):
            assert arrival.payload is not None
            assert arrival.announce is not None
            sent.append(Sent(arrival.payload, arrival.norms, each.weight, each.clip, arrival.announce.decay))
        # BLAS is not bit-stable, so an audit can only continue from the very delta that was applied.
        keeps_delta = self._keeps and MERGE_RULES[self._config.merge].orthogonalizes
        delta = np.empty(self._layout.fragments[action.fragment].parameters.size, np.float32) if keeps_delta else None

        def merged(result: tuple[MergeDone, State | None] | OSError) -> None:
            if self._failed("a merge gets no memory", result, lambda: self._merge(action)):
                return
            assert not isinstance(result, OSError)
            done, made = result
            if made is not None:
                self._made[action.fragment] = made
            if self._keeps:  # the commit waits for this, so that a crash leaves no merge that cannot be audited
                self._keep_then_answer(partial(self._keep, action, state, arrivals, delta), done)
            else:
                self._dispatch(done)

        self._merging.write(lambda: self._merger.merge(action, state, sent, delta), merged)

    def _keep(self, action: Merge, base: State, arrivals: Sequence[Arrival], delta: np.ndarray | None) -> None:
        """Keep the inputs of a merge for an audit."""
        folder = self._rundir.contributions
        fragment = self._layout.fragments[action.fragment]
        kept_part = None if self._part is None else KeptPart(self._part, values_of(fragment))
        if not base.merged:
            keep_base(folder, action.slot, action.version.term, base.theta, base.momentum, kept_part)
        if delta is not None:
            keep_delta(folder, action.slot, action.version.term, delta, kept_part)
        for each in arrivals:
            assert each.announce is not None
            assert each.payload is not None
            trained = fragment.parameters.payload_bytes(each.kind)
            keep_contribution(
                folder, each.id, each.announce, each.payload.data, each.kind, each.hash, trained, kept_part
            )

    def _keep_then_answer(self, keep: Callable[[], None], done: MergeDone) -> None:
        """Save the audit files, then answer. Retry if the store is unreachable; skip them if it is full."""

        def kept(error: OSError | None) -> None:
            what = "a contribution cannot be kept for the audit"
            if isinstance(error, BlockingIOError | FileNotFoundError):
                self._failed(what, error, partial(self._keep_then_answer, keep, done))
            else:
                self._log_once.report(what, error)
                self._dispatch(done)

        self._keeping.write(keep, kept)

    def _publish(self, action: Publish) -> None:
        fragment = action.fragment
        update = NOTHING
        made = self._drop_values(fragment)
        loaded = self._loaded.pop(fragment, None)
        if self._stores(fragment):
            state = made or loaded
            assert state is not None, "only values that this shard has reported are committed"
            self._states[fragment] = state
            update = state.update
            self._checkpointer.replaced(fragment)
        merged = dict(action.merged)
        served = Published(action.version, action.slot, update.data, update.hash, update.digests, merged, update.chain)
        self._service.publish(fragment, served)

    @property
    def published(self) -> Mapping[int, Published]:
        """The updates of all fragments; empty while one is missing."""
        return self._service.published if len(self._service.published) == len(self._merger.grids) else {}

    def close(self) -> None:
        """Wait for the work in progress and drop its results."""
        self._closed = True
        for thread in self._threads:
            thread.close()
