"""Tracks which shards are online, and combines their answers so that they act as one (R21).

Each shard stores a part of every fragment and answers for that part. A contribution has arrived when all its parts
have, and a merge is done when all shards have merged. While a shard is offline, no slot begins and none is merged;
learners keep training. When it is back, the model is recovered, and contributions are requested again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import hypot

from atoll.protocol.problems import Problem
from atoll.storage.tape.records import ShardLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import MergeDone
from atoll.syncer.machine.learners.contributions import Contribution

Join = Callable[[int, Sequence[str]], str]
"""Function (fragment, hashes of its parts by shard) -> hash of the whole."""


def only(fragment: int, hashes: Sequence[str]) -> str:
    """Return the only hash: the `Join` of a run with one shard."""
    [found] = hashes
    return found


class Shards:
    """The shards of one run."""

    def __init__(self, ctx: Context, count: int, join: Join) -> None:
        self._ctx = ctx
        self.count = count
        self.join = join
        self.away: set[int] = set()
        self._since_ns = 0

    def whole_hash(self, fragment: int, hashes: Mapping[int, str]) -> str | None:
        """Return the hash of a fragment from those of its parts, by shard; None while a part is missing."""
        return self.join(fragment, [each for _, each in sorted(hashes.items())]) if len(hashes) == self.count else None

    def lost(self, shard: int) -> None:
        """Record that a shard went offline."""
        if not self.away:
            self._since_ns = self._ctx.now_ns
        self.away.add(shard)
        self._ctx.write(ShardLine(self._ctx.now_ns, shard, False))
        remedy = "merging pauses until it is back, learners keep training; restart it with `atoll shard`"
        self._ctx.set_problem(f"shard {shard}", Problem(f"shard {shard} is offline", remedy, is_blocking=True))

    def back(self, shard: int) -> None:
        """Record that a shard is online."""
        self.away.discard(shard)
        self._ctx.set_problem(f"shard {shard}", None)
        self._ctx.write(ShardLine(self._ctx.now_ns, shard, True))
        gap_ns = self._ctx.now_ns - self._since_ns
        self._ctx.notice(f"shard {shard} is back after {gap_ns / 1e9:.1f} s")


def arrived(contribution: Contribution, join: Join) -> None:
    """Complete a contribution whose parts have all arrived."""
    parts = [part for _, part in sorted(contribution.parts.items())]
    contribution.hash = join(contribution.announce.fragment, [part.hash for part in parts])
    contribution.norm = hypot(*(part.norm for part in parts))
    contribution.move("arrived")


def merged(fragment: int, answers: Mapping[int, MergeDone], join: Join) -> MergeDone:
    """Combine the merge results of all shards, including their statistics, into one."""
    if len(answers) == 1:
        return next(iter(answers.values()))
    shards = sorted(answers)
    parts = [answers[shard] for shard in shards]
    length = hypot(*(part.delta_norm for part in parts))
    before = hypot(*(part.momentum_norm for part in parts))
    along = sum((part.follows or 0.0) * part.delta_norm * part.momentum_norm for part in parts)
    return MergeDone(
        parts[0].slot,
        all(part.finite for part in parts),
        join(fragment, [part.update_hash for part in parts]),
        sum(part.update_bytes for part in parts),
        length,
        along / (length * before) if length * before else None,
        hypot(*(part.step_norm for part in parts)),
        before,
        sum(part.coded_bytes for part in parts),
        max(part.bands_ns for part in parts),
        sum(part.threads for part in parts),
    )
