"""Everything that decides a simulated run, as plain data.

A plan comes from a seed (`random_plans.py`), a test or the shrinker (`shrink.py`). The same plan always gives the same
trace.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from simulator.specs import MS, LearnerSpec, S, Site

FAULTS = {
    "crash": "kill -9 of a learner and its agent; after for_ms a new session under its name, 0: never",
    "agent dies": "kill -9 of the agent alone: its learner starts another",
    "terminate": "SIGTERM: the learner leaves, or yields if for_ms is odd; after for_ms a new session, 0: never",
    "cut control": "the control connection breaks and cannot be opened for for_ms",
    "cut bulk": "bulk transfers break and cannot begin for for_ms",
    "stall bulk": "bulk transfers make no progress for for_ms; no connection breaks",
    "partition up": "messages of the learner are delayed for for_ms; connections stay open",
    "partition down": "messages to the learner are delayed for for_ms",
    "partition": "both directions are delayed for for_ms, bulk too",
    "hang": "the training thread hangs for for_ms, its agent does not",
    "sleep": "learner and agent are suspended for for_ms",
    "straggle": "steps take `factor` times as long for for_ms",
    "thin link": "the learner's link carries 1/factor of its bytes for for_ms",
    "disagrees": "the learner's work points elsewhere for for_ms, also in new sessions",
    "join": "a new learner like `learner`; its name is n1, that of the next n2",
    "same name": "a second process under the name of `learner`",
    "stranger": "a Hello that does not fit",
    "rogue": "a learner joins and breaks the protocol, by words of the syncer's answer",
    "disk full": "the store is full or unreachable for for_ms",
    "disk slow": "its writes take `factor` times as long for for_ms",
    "syncer sleeps": "the syncer is suspended for for_ms",
    "syncer dies": "kill -9 of the syncer and its shards; after for_ms another one continues the run",
    "machine lost": "as `syncer dies`, and tape lines that were not stored may be lost",
    "second syncer": "another syncer takes over, while the first keeps its learners for for_ms",
    "all lost": "the syncer's machine and all learners die at once, and start again after for_ms",
    "pause": "SIGTERM of the syncer, which is killed after for_ms if it has not ended",
    "operator pauses": "`atoll pause`, and `atoll resume` after for_ms",
    "checkpoint damaged": "a file of the newest checkpoint is lost",
    "rollback": "an operator returns the run to a checkpoint, and starts the syncer after for_ms",
    "new recipe": "`atoll resume --new-recipe`, which is killed before its commit if the factor is 2; after for_ms, "
    "the syncer starts and learners restart one by one, the first with its old config at first",
    "fork": "the simulation follows a fork of any checkpoint, whose syncer and learners start after for_ms",
    "lies": "for for_ms the learner claims the newest versions; it uploads wrong values if the factor is 2, else none",
    "shard dies": "kill -9 of a shard (its number is the factor); after for_ms another one replaces it",
    "stop": "`atoll stop`",
    "set": "an operator changes settings",
}
"""What can go wrong. Faults of the syncer name no learner."""

SYNCER_FAULTS = frozenset(
    {
        "disk full",
        "disk slow",
        "syncer sleeps",
        "syncer dies",
        "machine lost",
        "second syncer",
        "all lost",
        "pause",
        "operator pauses",
        "checkpoint damaged",
        "rollback",
        "new recipe",
        "fork",
        "shard dies",
        "stop",
        "set",
        "stranger",
        "rogue",
    }
)

CHANGES: dict[str, tuple[tuple[str, int | float], ...]] = {
    "a rate": (("outer_lr", 0.5),),
    "the quorum": (("quorum", 1),),
    "the grace": (("grace_factor", 0.25), ("outer_momentum", 0.9)),
    "what is refused": (("outer_lr", 1e6),),
    "no exclusion": (("exclusion", 0),),
    "exclusion": (("exclusion", 1),),
}
"""What an operator may ask for, by the factor of a `set`."""

SLOT_STATES = ("open", "grace", "final", "collecting", "merging", "saving", "committing", "stalled", "recovering")
"""States of a slot that last. `open`: no slot is in grace or final. `stalled`: a commit waits for the store.
`saving`, `recovering`: a checkpoint is being saved, or values are lost.

`waiting` does not: a slot waits only while an earlier one of its fragment is on its way, and the rules hardly let that
be (one contribution per fragment and learner is unsettled, and no slot opens while the syncer is behind with its
fragment).
"""

WHENS = (*SLOT_STATES, "finished")
"""What a fault may wait for: a state of a slot, or the phase after the last merge."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """Something that goes wrong at a time, for a time."""

    kind: str
    at_ns: int
    for_ns: int = 0
    learner: str = ""
    factor: float = 1.0
    when: str = ""
    """One of WHENS: strikes when, from `at_ns` on, that is first so. Empty: strikes at `at_ns`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """One virtual run."""

    seed: int
    """Of all chance within the run: jitter, which contributions are bad."""
    settings: dict[str, Any]
    """The owner's options, as `decide_run` takes them, without run_id."""
    learners: tuple[LearnerSpec, ...]
    sites: tuple[Site, ...] = ()
    faults: tuple[Fault, ...] = ()
    fragment_values: int = 10_000
    dataset_rows: int = 0
    """Length of the data set that learners share; 0: they have data of their own."""
    lossy: bool = False
    """What is in flight when a control connection breaks is lost; else it still arrives."""
    linger_ns: int = 0
    """The syncer notices a broken connection so much later than the learner: streams of one session overlap."""
    bad_share: float = 0.0
    """Share of contributions that arrive damaged, not finite or huge."""
    norms_rise: float = 0.0
    """Factor applied to all norms in the second half of the run; 0: none."""
    outages_only: bool = False
    """Links are good, and one outage or pause ends before the next begins. Then checkers/spending.py applies."""
    merge_ns: int = 2 * MS
    commit_ns: int = 1 * MS
    learners_max: int = 0
    """Sessions that the syncer keeps; 0: its default."""
    memory: int = 0
    """Contributions that the syncer's memory has room for; 0: all (R27)."""
    standbys: int = 0
    shards: int = 1
    """That keep the run's bytes; several stand apart (R21)."""
    shard_link_ns: int = 0
    """The way between them and the syncer."""
    heal_at_ns: int = 0
    """From then on nothing breaks, except faults that wait for the finish; somebody is kept alive. 0: never heals."""
    limit_ns: int = 3600 * S
    """A run that is not over by then makes no progress."""

    def save(self, path: Path) -> None:
        """Write the plan as JSON."""
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self)) + b"\n")

    @staticmethod
    def load(path: Path) -> Plan:
        """Read a plan that `save` wrote."""
        return msgspec.json.decode(path.read_bytes(), type=Plan)

    def describe(self) -> Iterator[str]:
        """What was drawn, line by line."""
        heals = f"heals at {self.heal_at_ns / S:.1f} s" if self.heal_at_ns else "never heals"
        yield f"seed {self.seed}: limit {self.limit_ns / S:.0f} s, {heals}"
        yield f"  settings {self.settings}"
        yield (
            f"  lossy {self.lossy}, linger {self.linger_ns / MS:.0f} ms, bad {self.bad_share:.2f}, "
            f"norms rise {self.norms_rise}, merge {self.merge_ns / MS:.0f} ms, commit {self.commit_ns / MS:.0f} ms, "
            f"learners_max {self.learners_max}, memory {self.memory}, "
            f"shards {self.shards} ({self.shard_link_ns / MS} ms)"
        )
        for site in self.sites:
            yield f"  {site}"
        for spec in self.learners:
            yield f"  {spec}"
        for fault in self.faults:
            yield f"  {fault}"
