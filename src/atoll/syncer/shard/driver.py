"""Carries out the syncer's actions on the bytes of one shard.

Transfers run in the event loop (bulk_service.py), and a thread pool checks their bytes. Merges, synced writes and reads
have a thread each, so that none delays another.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import assert_never

import numpy as np

from atoll.common.thread_pool import ThreadPool
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId
from atoll.storage.final_model import FinalFragment, export_model
from atoll.storage.kept_contributions import Share, keep_contribution, keep_delta, keep_seed
from atoll.storage.records import StagedFile
from atoll.storage.run_directory import RunDir
from atoll.syncer.machine.events import (
    Accept,
    ContributionArrived,
    Discard,
    DiskFailed,
    DropSeed,
    ExpectSeed,
    Hold,
    Merge,
    MergeDone,
    Publish,
    SeedArrived,
    SeedStaged,
    ShardAction,
    Stage,
    StageDone,
    StageSeed,
    SyncerEvent,
)
from atoll.syncer.open_files import DescriptorReserve, reason_of
from atoll.syncer.shard.arrivals import Arrival, InspectedRange, norm, sketch_of, tensor_norms
from atoll.syncer.shard.bulk_service import BulkService, Published
from atoll.syncer.shard.merge_thread import MergeThread
from atoll.syncer.shard.merger import Merger, Sent
from atoll.syncer.shard.versions import NOTHING, CommittedVersion, Update
from atoll.tensors.hashing import digest_text
from atoll.tensors.layout import Layout
from atoll.tensors.merge_rules import MERGE_RULES
from atoll.tensors.ranges import values_of

RETRY_S = 2.0
NO_SEED = "version 0 cannot be written"
SEEDS_AHEAD = 2
"""Number of unwritten fragments of version 0 at which the next ones wait: the link may be faster than the disk."""
ReadInit = Callable[[int], np.ndarray]
"""Reads a fragment of the initial model file: fp32 as bytes."""


class Shard:
    """Stores all bytes of a run, or one part of every fragment.

    part: the shard's number if the run has several; `layout` then describes only its part. Such a shard reports the
    digests of its ranges instead of a single hash, and keeps its files in a folder of its own.

    dispatch: receives the events. notice: shows a line to people. has_stream: whether a session has a control stream.
    kept: receives the result of keeping a merge's contributions for an audit; None if they are not kept.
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
        has_stream: Callable[[SessionId], bool],
        kept: Callable[[OSError | None], None] | None,
        part: int | None = None,
    ) -> None:
        self._config, self._layout = config, layout
        self._rundir, self._service = rundir, service
        self._dispatch, self._notice, self._has_stream, self._kept = dispatch, notice, has_stream, kept
        self._init = init
        self._part, self._own = part, "" if part is None else f"{part}/"
        self._staged = rundir.staged / self._own
        self._staged.mkdir(exist_ok=True)
        self._hash_text: Callable[[bytes], str] = digest_text if part is None else bytes.hex
        self._merger = Merger(config, layout, self._staged, pool, self._hash_text)
        self._merging, self._writing, self._reading = (MergeThread(reserve, fail) for _ in range(3))
        self._committed_before: dict[int, Publish] = {}
        """Versions from before the syncer's restart. They are loaded in order, or earlier if a merge needs one."""
        self._seed: ExpectSeed | None = None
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
            case Stage():
                self._stage(action)
            case Publish():
                self._publish(action)
            case ExpectSeed():
                self._expect_seed(action)
            case StageSeed():
                self._stage_seed()
            case DropSeed():
                self._drop_seed()
            case _:
                assert_never(action)

    def _stores(self, fragment: int) -> bool:
        """Return whether this shard stores a part of the fragment. If not, it reports every action as done at once."""
        return bool(self._merger.grids[fragment].ranges)

    def _share(self, fragment: int) -> Share | None:
        return None if self._part is None else Share(self._part, values_of(self._layout.fragments[fragment]))

    def _accept(self, action: Accept) -> None:
        folder = self._staged if action.aside else None
        grid, kind = self._merger.grids[action.id.fragment], self._config.payload
        if not self._stores(action.id.fragment):
            self._dispatch(ContributionArrived(action.id, "", True, True, 0.0, action.admission))
            return
        self._service.accept(Arrival(action.id, action.announce, grid, kind, folder, admission=action.admission))

    # ------------------------------------------------------------ version 0 (R22)

    def _expect_seed(self, action: ExpectSeed) -> None:
        self._seed, self._seed_room, self._unwritten = action, asyncio.Event(), set[int]()
        self._seed_room.set()
        for fragment in range(len(action.files)):
            if not self._stores(fragment):
                self._dispatch(SeedArrived(action.session, fragment, True, True, action.turn))
            elif action.session is not None:
                key, grid = ContributionId(action.session, fragment, 0), self._merger.grids[fragment]
                self._service.accept(
                    Arrival(key, None, grid, self._config.payload, room=self._seed_room, admission=action.turn)
                )
            else:
                self._apply_seed(action, fragment, None)

    def _apply_seed(self, seed: ExpectSeed, fragment: int, payload: np.ndarray | None) -> None:
        """Write one fragment of version 0, from `payload` or, if that is None, from the file."""

        def work() -> bool:
            if seed is not self._seed:
                return False
            if payload is not None:
                return self._merger.seed(fragment, seed.version, seed.files[fragment], payload, self._config.payload)
            assert self._init is not None
            return self._merger.seed(fragment, seed.version, seed.files[fragment], self._init(fragment), "fp32")

        def done(result: bool | OSError) -> None:
            if seed is not self._seed:
                return
            if isinstance(result, OSError):
                self._retry_later(NO_SEED, result, lambda: self._apply_seed(seed, fragment, payload))
            else:
                self._unwritten.discard(fragment)
                if len(self._unwritten) < SEEDS_AHEAD:
                    self._seed_room.set()
                self._dispatch(SeedArrived(seed.session, fragment, True, result, seed.turn))

        self._merging.write(work, done)

    def _retry_later(self, what: str, error: OSError, retry: Callable[[], None]) -> None:
        self._notice(f"{what}: {reason_of(error)}; retrying")
        asyncio.get_running_loop().call_later(RETRY_S, lambda: None if self._closed else retry())

    def _drop_seed(self) -> None:
        seed, self._seed = self._seed, None
        if seed is None or seed.session is None:
            return
        for fragment in range(len(seed.files)):
            self._service.discard(ContributionId(seed.session, fragment, 0))
        self._seed_room.set()  # blocked uploads must wake up to be canceled
        if not self._has_stream(seed.session):
            self._service.forget(seed.session)

    def _stage_seed(self) -> None:
        assert self._seed is not None
        turn, version = self._seed.turn, self._seed.version

        def work() -> SeedStaged:
            staged = self._merger.seed_staged(turn)
            if self._kept is not None:
                for fragment in filter(self._stores, range(len(self._merger.grids))):
                    theta = self._merger.made_theta(fragment)
                    keep_seed(self._rundir.contributions, fragment, version, theta, self._share(fragment))
            return staged

        def done(result: SeedStaged | OSError) -> None:
            if isinstance(result, OSError):
                self._retry_later(NO_SEED, result, self._stage_seed)
            else:
                staged = tuple(tuple(map(self._tape_name, files)) for files in result.staged)
                self._dispatch(replace(result, staged=staged))

        self._writing.write(work, done)

    # ------------------------------------------------------------ uploads

    def uploaded(self, arrival: Arrival, inspected: Sequence[InspectedRange]) -> None:
        """Report an upload whose bytes have all arrived. `inspected` is empty if they never matched their digests."""
        key = arrival.id
        sound = bool(inspected)
        finite = all(math.isfinite(each) for row in inspected for sums in row.sums for each in sums)
        if arrival.announce is not None:
            arrival.norms = tensor_norms(arrival.grid.ranges, inspected) if sound and finite else ()
            length = norm(each * each for each in arrival.norms)
            hashed = self._hash_text(b"".join(each.digest for each in inspected))
            found = ContributionArrived(key, hashed, sound, finite, length, arrival.admission, arrival.size_bytes)
            self._dispatch(replace(found, sketch=sketch_of(inspected)))
            return
        payload, arrival.payload = arrival.payload, None
        seed = self._seed
        if seed is None or seed.session != key.session:
            return
        if sound and finite:
            self._unwritten.add(key.fragment)
            if len(self._unwritten) >= SEEDS_AHEAD:
                self._seed_room.clear()
            self._apply_seed(seed, key.fragment, payload)
        else:
            self._dispatch(SeedArrived(key.session, key.fragment, sound, finite, seed.turn))

    # ------------------------------------------------------------ merge, stage, adopt, serve (R11)

    def _tape_name(self, staged: StagedFile) -> StagedFile:
        """Return the file with the name that the tape uses."""
        return staged._replace(name=self._own + staged.name)

    def _merge(self, action: Merge) -> None:
        if not self._stores(action.fragment):
            self._dispatch(MergeDone(action.slot, True, "", 0, 0.0))
            return
        arrivals = [self._service.arrived(each.id) for each in action.inputs]
        sent = []
        for arrival, each in zip(arrivals, action.inputs, strict=True):
            assert arrival.payload is not None
            sent.append(Sent(arrival.payload, arrival.norms, each.weight, each.shrink))

        # BLAS is not bit-stable, so an audit can only continue from the very delta that was applied.
        keeps_delta = self._kept is not None and MERGE_RULES[self._config.merge].flattens
        delta = np.empty(self._layout.fragments[action.fragment].parameters.size, np.float32) if keeps_delta else None

        def merged(result: MergeDone | OSError) -> None:
            if self._kept is not None:
                self._writing.write(lambda: self._keep(action, arrivals, delta), self._kept)
            failed = DiskFailed(action.slot, reason_of(result)) if isinstance(result, OSError) else None
            self._dispatch(failed or result)  # type: ignore[arg-type]

        before = self._committed_before.get(action.fragment)

        def merge() -> MergeDone:
            if before is not None:
                self._merger.restore(before)
            return self._merger.merge(action, sent, delta)

        self._merging.write(merge, merged)

    def _keep(self, action: Merge, arrivals: Sequence[Arrival], delta: np.ndarray | None) -> None:
        """Keep the contributions of a merge for an audit, and its flattened delta if there is one."""
        if delta is not None:
            keep_delta(self._rundir.contributions, action.slot, delta, self._share(action.fragment))
        for arrival in arrivals:
            assert arrival.announce is not None
            assert arrival.payload is not None
            trained = self._layout.fragments[arrival.id.fragment].parameters.payload_bytes(arrival.kind)
            keep_contribution(
                self._rundir.contributions,
                arrival.id,
                arrival.announce,
                arrival.payload.data,
                arrival.kind,
                arrival.hash,
                trained,
                self._share(arrival.id.fragment),
            )

    def _stage(self, action: Stage) -> None:
        def staged(result: StagedFile | OSError) -> None:
            if isinstance(result, OSError):
                self._dispatch(DiskFailed(action.slot, reason_of(result)))
            else:
                self._dispatch(StageDone(action.slot, (self._tape_name(result),)))

        if self._stores(action.fragment):
            self._writing.write(lambda: self._merger.stage(action.fragment), staged)
        else:
            self._dispatch(StageDone(action.slot, ()))

    def _publish(self, action: Publish) -> None:
        if not self._stores(action.fragment):
            self._serve(action, NOTHING)
            return
        own = [each for each in action.staged if each.name.startswith(self._own)]
        action = replace(action, staged=tuple(each._replace(name=each.name[len(self._own) :]) for each in own))
        state = self._merger.states.get(action.fragment)
        if state is None and not self._merger.has_made(action.fragment, action.version):
            self._committed_before[action.fragment] = action
            self._reading.write(lambda: self._merger.restore(action), lambda found: self._restored(action, found))
            return
        if state is None or state.version != action.version:
            state = self._merger.adopt(action.fragment)
        assert state.version == action.version
        self._serve(action, state.update)

    def _restored(self, action: Publish, found: CommittedVersion | OSError) -> None:
        if isinstance(found, OSError):
            self._retry_later("a committed fragment cannot be read", found, lambda: self._publish(action))
        elif self._merger.states[action.fragment] is found:  # otherwise a newer version is served already
            self._serve(action, found.update)

    def _serve(self, action: Publish, update: Update) -> None:
        merged = dict(action.merged)
        served = Published(action.version, action.slot, update.data, update.hash, update.digests, merged, update.chain)
        self._service.publish(action.fragment, served)

    # ------------------------------------------------------------ the end

    async def export(self) -> str | None:
        """Write model/ and return its path, or None without version 0."""
        states = [state for _, state in sorted(self._merger.states.items())]
        if len(states) < len(self._merger.grids):
            return None
        final = [FinalFragment(state.version, state.theta, state.staged.hashes["theta"]) for state in states]
        run_id, layout = self._config.run_id, self._layout
        return str(await self._writing.wait(lambda: export_model(self._rundir.model, run_id, layout, final)))

    def close(self) -> None:
        """Wait for the work in progress and drop its results."""
        self._closed = True
        for worker in (self._reading, self._merging, self._writing):
            worker.close()
