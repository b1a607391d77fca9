"""Decides when to save a checkpoint, and which ones to keep (R39)."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from atoll.protocol.config import SECOND_NS
from atoll.protocol.problems import Problem
from atoll.storage.tape.records import (
    Checkpoint,
    CheckpointKind,
    CheckpointLine,
    FragmentVersion,
    SeedLine,
    checkpoint_name,
)
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import Prune, Pruned, Save, Saved, SaveFailed
from atoll.syncer.machine.learners.members import Roster
from atoll.syncer.machine.model.shards import Shards
from atoll.syncer.machine.slots.engine import SlotEngine

KEPT = 5
"""Number of checkpoints to keep, not counting those that can undo a rollback, a change of the recipe or a spike."""
KEPT_STAGES = 2
"""Number of earlier stages that each keep their last checkpoint."""
BUDGET_BYTES_PER_S = 20_000_000
"""Average rate at which checkpoints may be written. Larger models are saved less often."""
STATE_BYTES = 8
"""Bytes per value of parameters and momentum."""
WAIT_MIN_NS = 2 * SECOND_NS
WAIT_SMALL_NS = 30 * SECOND_NS
WAIT_MAX_NS = 900 * SECOND_NS
WAIT_SHARE = 10
"""A small model is saved every uptime / WAIT_SHARE, within the bounds WAIT_MIN_NS and WAIT_SMALL_NS."""
RETRY_NS = 2 * SECOND_NS
PRUNE_FAILURES_MAX = 2
"""Failures in a row after which a store that deletes nothing is a problem."""


def wait_ns(size_bytes: int, uptime_ns: int) -> int:
    """Return the time between two checkpoints. For a small model it grows with the syncer's uptime."""
    least_ns = min(max(WAIT_MIN_NS, uptime_ns // WAIT_SHARE), WAIT_SMALL_NS)
    return min(max(least_ns, size_bytes * SECOND_NS // BUDGET_BYTES_PER_S), WAIT_MAX_NS)


def least_useful(slots: Sequence[int]) -> int:
    """Return the index of the checkpoint to remove, given the checkpoints' slots in ascending order.

    The aim is many recent checkpoints and a few old ones. So the checkpoint whose two neighbors are closest in age is
    removed.

    The run must also be able to return to its first half. So the oldest checkpoint stays until the second oldest lies
    in the first half too. That successor is protected if its slot is at least twice the oldest slot.

    For example, of the slots 100, 200, 300, 340 and 380, slot 300 goes. Once the newest is at 400, slot 100 goes.
    """
    is_second_in_first_half = len(slots) > 1 and 2 * slots[1] <= slots[-1]
    if len(slots) < 4 or is_second_in_first_half:
        return 0
    newest_age = max(1, slots[-1] - slots[-2])
    ages = [slots[-1] - slot + newest_age for slot in slots]
    is_second_the_successor = slots[1] >= 2 * slots[0]
    first = 2 if is_second_the_successor else 1
    return min(range(first, len(slots) - 1), key=lambda index: ages[index - 1] / ages[index + 1])


def thinned(checkpoints: Sequence[Checkpoint], count: int) -> list[Checkpoint]:
    """Thin the checkpoints out to at most `count`, which must be positive; return them sorted by slot."""
    kept = sorted(checkpoints, key=lambda checkpoint: checkpoint.slot)
    while len(kept) > count:
        del kept[least_useful([checkpoint.slot for checkpoint in kept])]
    return kept


class Checkpoints:
    """Saves one checkpoint at a time: the shards store their files, and then a line commits them."""

    def __init__(self, ctx: Context, roster: Roster, slots: SlotEngine, shards: Shards) -> None:
        self._ctx = ctx
        self._roster = roster
        self._slots = slots
        self._shards = shards
        self.damaged: set[str] = set()
        """Names of the checkpoints that could not be loaded."""
        self.unreadable: set[str] = set()
        """Names of those damaged checkpoints whose files are only missing, and so may come back."""
        self.named: frozenset[str] = frozenset()
        """Names of the checkpoints to which an alert tells the owner to return."""
        self._number = 0
        self._saving: Checkpoint | None = None
        self._seeder = ""
        """Source of version 0, while that is being saved."""
        self._answers: dict[int, Saved] = {}
        self._committing = False
        self._retry_ns = 0
        self._is_demanded = False
        """Whether the pause or the end of the run waits for a checkpoint."""
        self._started_ns: int | None = None
        self._due_ns: int | None = None
        self._prune_failures = Counter[int]()
        """Failures in a row, by shard."""
        self._values = sum(fragment.size for fragment in ctx.layout.fragments)

    def usable(self) -> list[Checkpoint]:
        """Return the checkpoints from which the run can continue, oldest first."""
        return [checkpoint for checkpoint in self._ctx.committed.ancestors() if checkpoint.name not in self.damaged]

    def newest_full(self) -> list[Checkpoint]:
        """Return a list with the newest usable checkpoint that includes the momentum, or an empty one."""
        full = [checkpoint for checkpoint in self.usable() if checkpoint.full]
        return full[-1:]

    def _is_current(self, *, full: bool) -> bool:
        """Return whether the newest checkpoint has the newest merge and, if `full` is set, the momentum."""
        usable = self.usable()
        if not usable or (full and not usable[-1].full):
            return False
        return not self._ctx.committed.merges_since(usable[-1])

    @property
    def _chosen_wait_ns(self) -> int:
        """The owner's time between two checkpoints, or 0."""
        return round(60 * SECOND_NS * self._ctx.live_config.checkpoint_minutes)

    def follow_settings(self) -> None:
        self._due_ns = None

    def _wait_ns(self, after: Checkpoint) -> int:
        """Return the time from this checkpoint to the next."""
        if self._chosen_wait_ns:
            return self._chosen_wait_ns
        if self._started_ns is None:
            self._started_ns = self._ctx.now_ns
        return wait_ns(max(after.size_bytes, STATE_BYTES * self._values), after.now_ns - self._started_ns)

    # ------------------------------------------------------------ when

    def advance(self) -> None:
        """Begin a timed checkpoint if one is due. All values must be in memory."""
        if self._due_ns is not None and self._ctx.now_ns < self._due_ns:
            return
        if self._saving is None and self._may_begin and self._is_due():
            self._begin(self._ctx.committed.model(), full=True)

    def _is_due(self) -> bool:
        """Return whether a timed checkpoint should begin now, and update `_due_ns`."""
        usable = self.usable()
        if not usable:
            return True
        newest = usable[-1]
        now_ns = self._ctx.now_ns
        self._due_ns = newest.now_ns + self._wait_ns(newest)
        merges = self._ctx.committed.merges_since(newest)
        if now_ns < self._due_ns or not merges:
            return False
        has_whole_round = merges >= self._ctx.config.fragments
        is_only_copy = not self._roster.present()
        return has_whole_round or is_only_copy or now_ns >= newest.now_ns + (self._chosen_wait_ns or WAIT_MAX_NS)

    def demand(self, *, hurry: bool = False) -> bool:
        """Return whether the newest versions are in a checkpoint; if not, start saving one when possible.

        With `hurry`, a smaller checkpoint of only the published values comes first, in case the process is killed.
        """
        if self._is_current(full=True):
            return True
        self._is_demanded = True
        model = self._ctx.committed.model()
        full = not hurry or self._is_current(full=False)
        saving = self._saving
        is_under_way = saving is not None and saving.fragments == model and (full or not saving.full)
        if self._may_begin and not is_under_way:
            self._begin(model, full=full)
        return False

    def seed(self, source: str, fragments: tuple[FragmentVersion, ...]) -> None:
        """Start saving version 0, which the shards hold in memory. It is committed once it is saved."""
        if self._saving is None and self._may_begin:
            self._seeder = source
            self._begin(fragments, full=True)

    def cancel(self) -> None:
        """Abandon the checkpoint in progress, because the shards have lost its values. A pending commit completes."""
        self._saving = None
        self._due_ns = None

    @property
    def _may_begin(self) -> bool:
        return not self._committing and self._ctx.now_ns >= self._retry_ns

    def next_deadline_ns(self) -> int | None:
        """Return when a checkpoint may be due because of time alone."""
        return self._retry_ns if self._retry_ns > self._ctx.now_ns else self._due_ns

    # ------------------------------------------------------------ how

    def _begin(self, fragments: tuple[FragmentVersion, ...], *, full: bool) -> None:
        ctx = self._ctx
        progress = self._slots.progress
        slot = self._slot_of(fragments)
        self._number += 1
        self._answers = {}
        self._saving = Checkpoint(
            name=checkpoint_name(self._roster.term, self._number),
            full=full,
            now_ns=ctx.now_ns,
            slot=slot,
            fragments=fragments,
            plan=ctx.plan,
            progress=progress.done,
            epochs=progress.epochs,
            tokens=self._roster.settled_tokens(),
            data=ctx.data.released(),
            constants=ctx.constants.changed(),
        )
        ctx.act(Save(self._saving.name, full, ctx.config.fragment_of(slot + 1)))

    def _slot_of(self, fragments: tuple[FragmentVersion, ...]) -> int:
        """Return the slot of a checkpoint with these versions. A model restored by a rollback keeps its old slot."""
        restored = self._ctx.committed.restored()
        if restored is not None and restored.fragments == fragments:
            return restored.slot
        return max(row.slot for row in fragments)

    def record_saved(self, event: Saved, shard: int = 0) -> None:
        """Record that a shard has stored its files. Once all have, commit the checkpoint."""
        if self._saving is None or event.name != self._saving.name:
            return
        self._answers[shard] = event
        if len(self._answers) < self._shards.count:
            return
        parts = [answer for _, answer in sorted(self._answers.items())]
        hashes = tuple(part.hashes for part in parts)
        size_bytes = sum(part.size_bytes for part in parts)
        new = replace(self._saving, hashes=hashes, size_bytes=size_bytes, time_s=event.time_s)
        self._saving = None
        self._committing = True
        self._ctx.set_problem("checkpoint", None)
        if self._ctx.committed.model():
            self._ctx.commit(CheckpointLine(self._ctx.now_ns, new, self._replaced_by(new), self._wait_ns(new)))
        else:
            self._ctx.commit(SeedLine(self._ctx.now_ns, self._seeder, new, self._wait_ns(new)))

    def _replaced_by(self, new: Checkpoint) -> tuple[str, ...]:
        """Return the names of the checkpoints to remove.

        The previous full checkpoint stays, in case `new` is damaged. So does the last checkpoint of each recent
        stage, so that a correction of a change does not remove the state from before the mistake. So do those
        that alerts name.
        """
        others = [
            checkpoint for checkpoint in self._ctx.committed.checkpoints if checkpoint.kind != CheckpointKind.UNDO
        ]
        broken = self.damaged - self.unreadable
        intact = [checkpoint for checkpoint in others if checkpoint.full and checkpoint.name not in broken]
        last_by_stage = {checkpoint.plan.stage: checkpoint for checkpoint in self.usable() if checkpoint.full}
        last_by_stage.pop(new.plan.stage, None)
        before_change = list(last_by_stage.values())[-KEPT_STAGES:]
        named = [checkpoint for checkpoint in others if checkpoint.name in self.named - broken]
        rest = [checkpoint for checkpoint in intact if checkpoint not in before_change + named]
        kept = thinned(rest, KEPT - 1) if new.full else rest
        kept += before_change + named + self.newest_full()
        return tuple(checkpoint.name for checkpoint in others if checkpoint not in kept)

    def record_failure(self, event: SaveFailed) -> None:
        """Schedule another attempt. If the disk is full, remove the oldest checkpoint that is not needed."""
        if self._saving is None or event.name != self._saving.name:
            return
        self._saving = None
        self._retry_ns = self._ctx.now_ns + RETRY_NS
        is_blocking = self._is_demanded or not self._ctx.committed.model()
        remedy = "the syncer keeps trying, so free space in the run's store, or repair it"
        problem = Problem(f"a checkpoint could not be saved ({event.reason})", remedy, is_blocking)
        shown = self._ctx.problems.get("checkpoint")
        if shown is None or shown.is_blocking != is_blocking:  # The reason may name another file at each attempt.
            self._ctx.set_problem("checkpoint", problem)
        needed = self.newest_full() + self.usable()[-1:]
        spare = [checkpoint for checkpoint in self._ctx.committed.checkpoints if checkpoint not in needed]
        spare.sort(key=lambda checkpoint: checkpoint.name in self.named)
        if event.no_space and spare and needed:
            self._committing = True
            self._ctx.commit(CheckpointLine(self._ctx.now_ns, None, (spare[0].name,), self._wait_ns(needed[-1])))

    def commit_done(self) -> None:
        """Delete the files of old checkpoints, now that their removal is stored on the tape."""
        self._committing = False
        self._due_ns = None
        kept = tuple(checkpoint.name for checkpoint in self._ctx.committed.checkpoints)
        self._ctx.act(Prune(checkpoint_name(self._roster.term, self._number), kept))

    def record_pruned(self, event: Pruned, shard: int) -> None:
        """Report a store that keeps old checkpoints. A bucket never fills up, so only its bill would show that."""
        if event.failure:
            self._prune_failures[shard] += 1
        else:
            del self._prune_failures[shard]
        if not self._prune_failures:
            self._ctx.set_problem("pruning", None)
        elif self._prune_failures[shard] == PRUNE_FAILURES_MAX:
            cause = f"old checkpoints cannot be deleted ({event.failure}), so the run's store keeps growing"
            self._ctx.set_problem("pruning", Problem(cause, "allow the syncer to delete files there"))
