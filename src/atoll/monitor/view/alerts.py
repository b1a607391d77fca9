"""The problems and notices of a run that stay visible for as long as they apply."""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.protocol.messages import LOCAL_STATE, WASTED
from atoll.protocol.problems import Problem
from atoll.storage.tape.records import NoticeLine, ShardLine

WASTED_MAX = 256


@dataclass(slots=True)
class Alerts:
    """The problems and notices that currently apply."""

    problems: tuple[Problem, ...] = ()
    """The lasting problems that the syncer has published."""
    store_problem: Problem | None = None
    """A failure of the store. It cannot be on the tape, so only the syncer's own view has it."""
    wasted: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Maps each notice about wasted work to the learners that it concerns. Restarting one of them clears it."""
    local_state: str | None = None
    """The newest notice about tensors that the model file lacks."""
    shard_offline_since_ns: dict[int, int] = field(default_factory=dict)

    def on_notice(self, line: NoticeLine) -> None:
        if line.about == WASTED:
            self.wasted[line.text] = line.learners
            if len(self.wasted) > WASTED_MAX:
                oldest = next(iter(self.wasted))
                del self.wasted[oldest]
        elif line.about == LOCAL_STATE:
            _, _, self.local_state = line.text.partition(": ")  # The text begins with the learner's name.

    def on_grant(self, name: str) -> None:
        self.wasted = {text: names for text, names in self.wasted.items() if name not in names}

    def on_shard(self, line: ShardLine) -> None:
        if line.there:
            self.shard_offline_since_ns.pop(line.shard, None)
        else:
            self.shard_offline_since_ns[line.shard] = line.now_ns
