"""A learner machine that a test feeds event by event."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from atoll.learner.machine.events import Capture, Stepped
from atoll.learner.machine.learner import LearnerMachine
from atoll.protocol.config import Length, RunConfig
from atoll.protocol.messages import Merged, Pace, Progress, Reading, Version, Welcome
from atoll.protocol.site_link.agent_messages import MessageReceived, UpdateArrived
from atoll.tensors.layout import TensorSpec, make_layout

MS = 1_000_000
S = 1_000 * MS
P = 2


class LearnerBench:
    """A learner machine with two fragments and two steps per slot. Steps take 100 ms."""

    def __init__(
        self,
        *,
        adopt: bool = True,
        offline_timeout_ns: int = 10**18,
        is_rejoining: bool = False,
        async_copies: bool = False,
        steps: int = 40,
        **settings: Any,
    ) -> None:
        values: dict[str, Any] = {"run_id": "r", "fragments": P, "interval": 4, **settings}
        self.config = RunConfig(**values)
        self.length = Length(steps)
        layout = make_layout([TensorSpec(f"t{i}", (10,), "float32") for i in range(P)], P)
        self.core = LearnerMachine(
            self.config,
            layout,
            7,
            offline_timeout_ns=offline_timeout_ns,
            is_rejoining=is_rejoining,
            async_copies=async_copies,
        )
        self.now_ns = 1
        self.receive(Welcome(7, 1, False, (), 0, 0, "running", (Merged(), Merged())))
        self.receive(Pace(0, 200 * MS, 80 * MS))
        if adopt:
            for fragment in range(P):
                self.update(fragment, 0)

    def feed(self, event: Any) -> list[Any]:
        return self.core.handle(event, now_ns=self.now_ns)

    def receive(self, message: Any) -> list[Any]:
        if isinstance(message, Welcome | Pace):
            slots = self.config.slots_in(self.length)
            done = message.slot / slots
            reading = Reading(done, self.core.ledger.steps, 1 / self.length.steps, 1 / self.length.steps)
            message = replace(message, progress=Progress(done, reading, self.length))
        return self.feed(MessageReceived(message, self.now_ns))

    def update(self, fragment: int, n: int, seq: int = 0, slot: int = 0) -> list[Any]:
        merged = Merged(7, seq) if seq else Merged()
        return self.feed(UpdateArrived(fragment, Version(1, n), slot, n, merged))

    def step(self, applied: tuple[int, ...] = ()) -> list[Any]:
        self.now_ns += 100 * MS
        return self.feed(Stepped(100, 2.0, applied=applied))


def only(actions: list[Any], kind: type) -> list[Any]:
    return [action for action in actions if isinstance(action, kind)]


def captures(actions: list[Any]) -> list[tuple[int, int]]:
    return [(action.announce.fragment, action.announce.slot) for action in only(actions, Capture)]
