"""A syncer machine that a test feeds event by event, for rules that a simulation reaches only by chance."""

from __future__ import annotations

from typing import Any

from atoll.common.state_machine import Wake
from atoll.protocol.initial_weights import UNKNOWN_WEIGHTS
from atoll.protocol.messages import (
    AnchorQuery,
    AnchorRequest,
    Anchors,
    Announce,
    ContributionId,
    Counters,
    Heartbeat,
    Hello,
    Report,
    SessionId,
    Version,
    Welcome,
)
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.tape.records import SlotLine
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.first_join import decide_run
from atoll.syncer.machine.events import (
    Accept,
    Commit,
    CommitDone,
    ContributionArrived,
    ExpectValues,
    FromShard,
    Load,
    Loaded,
    Merge,
    MergeDone,
    Received,
    Save,
    Saved,
    Send,
    Started,
    StreamOpened,
    ValuesArrived,
    Write,
)
from atoll.syncer.machine.syncer import Syncer
from atoll.syncer.persistence.bootstrap import run_line
from atoll.tensors.layout import TensorSpec

MS = 1_000_000
S = 1_000 * MS
HASH = "0" * 32


class Bench:
    """Feeds a Syncer; merges and commits are answered by hand or at once (`auto`)."""

    def __init__(self, *, auto: bool = True, fragments: int = 2, interval: int = 4, steps: int = 40, **kw: Any) -> None:
        kw.setdefault("learners", 1)
        has_init = kw.pop("has_init", True)
        limits = {name: kw.pop(name) for name in ("learners_max", "memory_bytes", "shards", "join") if name in kw}
        self.shards = limits.get("shards", 1)
        tensors = tuple(TensorSpec(f"t{i}", (10,), "float32") for i in range(fragments))
        tensors += kw.pop("extra_tensors", ())
        settings = {"run_id": "r", "steps": steps, "fragments": fragments, "interval": interval, "shards": 1, **kw}
        settings.setdefault("merge", "")  # As in the simulator.
        self.config, self.plan, self.layout = decide_run(settings, Hello(PROTOCOL_VERSION, "", "first", 0, "", tensors))
        self.core = Syncer(self.config, self.plan, self.layout, **limits)
        self.auto = auto
        self.now_ns = 0
        self.streams: dict[str, int] = {}
        self.sessions: dict[str, SessionId] = {}
        self.sent: dict[int, list[Any]] = {}
        self.actions: list[Any] = []
        self.feed(Started(1, has_init=has_init))

    def answer(self, event: Any) -> None:
        """Feed the same event from every shard."""
        for shard in range(self.shards):
            self.feed(event if self.shards == 1 else FromShard(shard, event))

    def feed(self, event: Any) -> list[Any]:
        actions = self.core.handle(event, now_ns=self.now_ns)
        self.actions += actions
        for action in actions:
            if isinstance(action, Send):
                self.sent.setdefault(action.stream, []).append(action.message)
            elif self.auto and isinstance(action, Merge):
                self.answer(MergeDone(action.slot, True, HASH, 20, 1.0))
            elif isinstance(action, Commit) and (self.auto or not isinstance(action.record, SlotLine)):
                self.feed(CommitDone(action.record))
            elif isinstance(action, ExpectValues) and action.session is None:
                self.answer(ValuesArrived(action.fragment, action.turn, True, HASH))
            elif isinstance(action, Save):
                self.answer(Saved(action.name, (HASH,) * self.config.fragments))
            elif isinstance(action, Load):
                self.answer(Loaded(action.turn))
        return actions

    def commit_done(self, slot: int) -> list[Any]:
        return self.feed(CommitDone(next(line for line in self.written(SlotLine) if line.slot == slot)))

    def pass_ns(self, ns: int) -> None:
        self.now_ns += ns
        self.feed(Wake())

    def hello(self, name: str, **kw: Any) -> Any:
        """Open a stream for a learner, and return the syncer's Welcome or Refuse."""
        stream = len(self.sent) + len(self.streams) + 1000
        hello = Hello(
            kw.get("protocol", PROTOCOL_VERSION),
            kw.get("run_id", ""),
            name,
            kw.get("generation", 0),
            kw.get("fingerprint", self.layout.fingerprint),
            kw.get("tensors", self.layout.tensors()),
            kw.get("extra", ""),
            weights=kw.get("weights", UNKNOWN_WEIGHTS),
            resumed_step=kw.get("resumed_step", 0),
            hyperparameters=kw.get("hyperparameters", ()),
            base=kw.get("base", ()),
        )
        self.feed(StreamOpened(stream, hello))
        answer = self.sent[stream][0]
        if isinstance(answer, Welcome):
            self.streams[name] = stream
            self.sessions[name] = SessionId(name, answer.generation)
        return answer

    def receive_from(self, name: str, message: Any) -> list[Any]:
        """Feed a message from this learner, and return the syncer's actions."""
        return self.feed(Received(self.streams[name], message))

    def counters(self, steps: int) -> Counters:
        zeros = (0,) * self.config.fragments
        return Counters(steps, steps * 100, steps * 100.0, zeros, zeros)

    def join(self, name: str) -> None:
        self.hello(name)
        self.report(name, 0)

    def report(self, name: str, steps: int) -> None:
        self.receive_from(name, Report(self.counters(steps)))

    def beat(self, name: str, steps: int, waiting: bool = False) -> None:
        self.receive_from(name, Heartbeat(steps, waiting))

    def announce(self, name: str, seq: int, slot: int, *, steps: int, c_steps: int = 2, **kw: Any) -> Announce:
        message = Announce(
            seq,
            kw.get("fragment", slot % self.config.fragments),
            slot,
            kw.get("anchor", Version(1, 0)),
            steps,
            c_steps,
            kw.get("c_tokens", c_steps * 100),
            kw.get("counters", self.counters(steps)),
            kw.get("size_bytes", 20),
            constants=kw.get("constants", ()),
        )
        self.receive_from(name, message)
        return message

    def arrive(self, name: str, message: Announce, **kw: Any) -> None:
        self.answer(
            ContributionArrived(
                ContributionId(self.sessions[name], message.fragment, message.seq),
                "hash",
                kw.get("hash_ok", True),
                kw.get("finite", True),
                kw.get("norm", 1.0),
                kw.get("admission", self._admission_of(name, message)),
            )
        )

    def _admission_of(self, name: str, message: Announce) -> int:
        """Return the admission number of the contribution's newest Accept."""
        key = ContributionId(self.sessions[name], message.fragment, message.seq)
        return max(
            (action.admission for action in self.actions if isinstance(action, Accept) and action.id == key), default=0
        )

    def sent_to(self, name: str, kind: type) -> list[Any]:
        """Return the messages of one kind that the syncer sent to this learner."""
        return [message for message in self.sent.get(self.streams[name], []) if isinstance(message, kind)]

    def written(self, kind: type) -> list[Any]:
        records = [action.record for action in self.actions if isinstance(action, Write | Commit)]
        return [record for record in records if isinstance(record, kind)]


def restarted(bench: Bench) -> None:
    """Replace the syncer with a new one that has only its tape."""
    snapshot = RunSnapshot()
    snapshot.feed(run_line(bench.config, bench.plan, bench.layout))
    for record in [action.record for action in bench.actions if isinstance(action, Write | Commit)]:
        snapshot.feed(record)
    bench.core = Syncer(bench.config, bench.plan, bench.layout)
    bench.actions.clear()
    committed = snapshot.committed
    bench.feed(Started(2, False, snapshot.run_state(), committed.fragments(), committed.checkpoints))


def back(bench: Bench, name: str) -> Welcome:
    """Reconnect a session on a new stream. Its learner holds the newest model."""
    welcome = bench.hello(name, generation=bench.sessions[name].generation)
    assert isinstance(welcome, Welcome)
    for query in bench.sent_to(name, AnchorQuery):
        bench.receive_from(name, Anchors(query.turn, bench.core.fragments.versions()))
    for request in bench.sent_to(name, AnchorRequest):
        bench.answer(ValuesArrived(request.fragment, request.turn, True, HASH))
    return welcome


def two() -> Bench:
    bench = Bench(learners=2)
    for name in ("a", "b"):
        bench.join(name)
    return bench
