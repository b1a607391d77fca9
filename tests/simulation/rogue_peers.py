"""Peers that break the protocol.

The syncer must refuse or end them, say why, and go on with the others.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from atoll.protocol.messages import Announce, Counters, Hello, Refuse, Replaced, Report, SyncerMessage, Version, Welcome
from atoll.protocol.versions import PROTOCOL_VERSION
from simulator.links import Line
from simulator.specs import MS

if TYPE_CHECKING:
    from tests.simulation.world import World

STRANGERS = ("run", "protocol", "layout", "replaced")
"""What is wrong with a Hello, and so the kind of the refusal."""

LIES = (
    "weight",
    "does not exist",
    "bytes instead of",
    "does not serve fragment",
    "never published",
    "twice at once",
    "ran backwards",
    "unexpected message",
    "not ready",
)
"""What a rogue does, by words of the syncer's answer."""


class Stranger:
    """Says one Hello that does not fit, and listens."""

    def __init__(self, world: World, kind: str, known: str = "") -> None:
        """known: the name of a learner; without one nobody can say the Hello of an older session."""
        self._world = world
        self.kind = "run" if kind == "replaced" and not known else kind
        self.name = known if self.kind == "replaced" else f"stranger{world.new_stream()}"
        self.answer = ""
        self.closed = False
        self.up = Line(world.clock, MS)
        self.stream = world.new_stream()
        self.up.send(lambda: world.syncer.stream_opened(self.stream, self, self._hello()))

    def _hello(self) -> Hello:
        layout = self._world.layout
        hello = Hello(PROTOCOL_VERSION, "", self.name, 0, layout.fingerprint, layout.tensors())
        match self.kind:
            case "run":
                return replace(hello, run_id="another")
            case "protocol":
                return replace(hello, protocol=PROTOCOL_VERSION + 1)
            case "layout":
                return replace(hello, fingerprint="another", tensors=hello.tensors[1:])
            case "replaced":
                return replace(hello, generation=1)
        return hello

    def receive(self, stream: int, message: SyncerMessage) -> None:
        if self.answer and self.kind == "replaced" and not isinstance(message, Refuse):
            return  # these messages were held back together with the Welcome
        if isinstance(message, Welcome) and self.kind == "replaced" and message.term > 1:
            # A syncer that has begun again knows only names that are in use: this session gets another.
            self.answer = self.kind
            self._world.syncer.stream_closed(stream)
            return
        assert isinstance(message, Refuse), f"a stranger was told {message}"
        if self.kind == "replaced" and message.kind in ("finished", "settings", "other_plan", "new_plan"):
            self.answer = message.kind  # a restarted syncer may also be finished, full, or in a later stage
            return
        if self.kind == "replaced" and message.kind == "spare":
            roster = self._world.syncer.core.roster
            assert roster.term > 1, "only a syncer that has begun again forgets sessions"
            assert not roster.newest_generation(self.name), "the syncer knows a newer session"
            self.answer = message.kind
            return
        if self.kind in ("layout", "replaced") and message.kind == "paused" and self._world.syncer.is_paused:
            self.answer = message.kind  # a paused syncer knows neither the model nor the sessions (R50)
            return
        assert message.kind == self.kind, f"refused for {message.kind}, and it was {self.kind}"
        self.answer = message.kind

    def stream_closed_by_syncer(self, stream: int) -> None:
        assert self.answer, "a stranger was shut out without a word"
        self.closed = True

    def syncer_died(self, stream: int) -> None:
        self.closed = True


class Rogue(Stranger):
    """Joins as any learner would, and lies."""

    def __init__(self, world: World, lie: str) -> None:
        super().__init__(world, "")
        self.name = f"rogue{self.stream}"
        self.lie = lie

    def receive(self, stream: int, message: SyncerMessage) -> None:
        if isinstance(message, Welcome):
            self._say(self._lies(message))
        elif isinstance(message, Replaced):
            self.answer = message.reason
        elif isinstance(message, Refuse):
            self.answer = message.message if message.kind == "evicted" else message.kind

    def stream_closed_by_syncer(self, stream: int) -> None:
        self.closed = True

    def hang_up(self) -> None:
        """It goes away by itself."""
        if not self.closed:
            self._world.syncer.stream_closed(self.stream)

    def _say(self, messages: list[Callable[[], object]]) -> None:
        pause_ns = self._world.config.liveness_timeout_ns if self.lie == "not ready" else 0
        for index, message in enumerate(messages):
            at_ns = MS + index * (MS + pause_ns)
            say = lambda message=message: self._world.syncer.received(self.stream, message())  # noqa: E731
            self._world.clock.call_after(at_ns, say)

    def _counters(self, steps: int, tokens: int) -> Counters:
        """Counters with the kind of data that the honest learners have."""
        zeros = (0,) * self._world.config.fragments
        honest = self._world.learners[0]
        return Counters(steps, tokens, 0.0, zeros, zeros, private=honest.private, data_weight=honest.data_weight)

    def _announce(self, *, seq: int = 1, fragment: int = 0, tokens: int = 10) -> Announce:
        """A contribution to the next slot of `fragment` that is right but for what is asked for."""
        slots = self._world.syncer.core.slots
        config = self._world.config
        known = min(fragment, config.fragments - 1)
        slot = config.next_slot_of(known, slots.closed)
        counters = self._counters(1, 10)
        fragments = self._world.syncer.core.fragments
        version = fragments.version(known) if fragments.seeded else Version(1, 0)
        return Announce(seq, fragment, slot, version, 1, 1, tokens, counters, self._world.fragment_bytes[known])

    def _lies(self, welcome: Welcome) -> list[Callable[[], object]]:
        fragments = self._world.config.fragments
        ready = Report(self._counters(0, 0))
        honest: list[Callable[[], object]] = [lambda: ready]
        match self.lie:
            case "weight":
                return [*honest, lambda: self._announce(tokens=0 if self.stream % 2 else 10**9)]
            case "does not exist":
                return [*honest, lambda: self._announce(fragment=fragments)]
            case "bytes instead of":
                return [*honest, lambda: replace(self._announce(), size_bytes=2**40)]
            case "does not serve fragment":
                return [*honest, lambda: replace(self._announce(), slot=0)]
            case "never published":
                return [*honest, lambda: replace(self._announce(), anchor=Version(1, 10**6))]
            case "twice at once":
                return [*honest, self._announce, lambda: self._announce(seq=2)]
            case "ran backwards":
                return [
                    *honest,
                    lambda: Report(self._counters(5, 50)),
                    lambda: Report(self._counters(4, 60)),
                ]
            case "not ready":
                return [*honest, lambda: replace(self._announce(), own_step=0)]
        return [*honest, lambda: welcome]
