"""Extreme values in well-formed messages harm only their sender. Plausible lies are beyond this (SECURITY.md)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.protocol import codec
from atoll.protocol.messages import Announce, Declare, Heartbeat, Outcome, Refuse, Report, Version
from atoll.protocol.validation import WireError
from atoll.storage.tape.files import decode_line, encode_line
from atoll.storage.tape.records import RunLine, SlotLine
from atoll.storage.tape.run_snapshot import RunSnapshot
from atoll.syncer.machine.events import Commit, Send, StreamClosed, Write
from tests.support.row_requests import rows_request
from tests.support.syncer_bench import MS, Bench
from tests.support.views import fold
from tests.support.wire import lies
from tests.support.wire.lies import TOKENS, Lie

FRAGMENTS = 2
STEPS = 12
STEP_NS = 100 * MS
RUNS: dict[str, dict[str, Any]] = {
    "steps": {"steps": STEPS},
    "tokens": {"steps": 0, "tokens": STEPS * TOKENS},
    "recipe": {"steps": 0, "tokens": STEPS * TOKENS, "recipe_batch_tokens": 2 * TOKENS},
    "epochs": {"steps": 0, "epochs": STEPS / 100},
    "private": {"steps": 0, "epochs": STEPS / 100},
    "paper": {"steps": STEPS, "weighting": "paper", "quorum": 1},
}


class Learner:
    """Sends every kind of message in each step, and uploads what it has announced."""

    def __init__(self, bench: Bench, name: str, *, private: bool = False) -> None:
        self._bench = bench
        self._name = name
        self._private = private
        self.lies: Sequence[Lie] = ()
        self.steps = 0

    def messages(self) -> list[Any]:
        """Return the messages of the current step. The last one is sent only at the end."""
        core = self._bench.core
        counted = lies.counters(self.steps, FRAGMENTS, private=self._private)
        slot = core.slots.closed + 1
        anchor = core.fragments.version(slot % FRAGMENTS)
        return [
            Announce(self.steps, slot % FRAGMENTS, slot, anchor, self.steps, 1, TOKENS, counted, 20),
            rows_request(self.steps, 1000, 10, 1, fingerprint=(("ids", b"7"),)),
            Heartbeat(self.steps, False),
            lies.report(counted),
            lies.leave(counted),
        ]

    def step(self) -> None:
        self.steps += 1
        announce, *others, _ = self.messages()
        member = self._bench.core.roster.by_name(self._name)
        if member is not None and announce.fragment not in member.open and (sent := self.send(announce)):
            self._bench.arrive(self._name, sent)
        for message in others:
            self.send(message)

    def send(self, message: Any) -> Any:
        """Send a message through the codec, and return it as the syncer has received it."""
        try:
            received = codec.FROM_LEARNER.read(type(message).__name__, lies.encode(message, self.lies), FRAGMENTS)
        except WireError:
            self._bench.feed(StreamClosed(self._bench.streams[self._name]))
            return None
        self._bench.receive_from(self._name, received)
        return received


def attack(run: str, told: Sequence[Lie], steps: range) -> Bench:
    """Run an honest learner beside one that lies in these steps, until the run is over."""
    bench = Bench(fragments=FRAGMENTS, interval=FRAGMENTS, stretch_max=4, learners=2, **RUNS[run])
    liar, honest = (Learner(bench, name, private=run == "private") for name in ("liar", "honest"))
    for name in ("liar", "honest"):
        bench.join(name)
    for step in range(20 * STEPS):
        bench.pass_ns(STEP_NS)
        honest.step()  # the first learner that trains decides the run's kind of data (R34)
        liar.lies = told if step in steps else ()
        if step < STEPS // 2:
            liar.step()
        elif step == STEPS // 2:
            liar.lies = told
            liar.send(liar.messages()[-1])
        if bench.core.finish.phase != "running":
            break
    assert bench.core.finish.phase != "running", "the run does not end"
    assert honest.steps >= STEPS // 3, "the run ends early"
    assert not bench.sent_to("honest", Refuse)
    assert not [outcome for outcome in bench.sent_to("honest", Outcome) if outcome.outcome == "refused"]
    honest.send(Declare())
    honest.send(honest.messages()[-1])
    for _ in range(4):
        bench.pass_ns(100_000 * MS)
    assert bench.core.finish.phase == "over"
    return bench


def check_output(bench: Bench) -> None:
    """Check that the honest learner can read its messages, and that every reader of the tape can read that."""
    for action in bench.actions:
        if isinstance(action, Send) and action.stream == bench.streams["honest"]:
            codec.FROM_SYNCER.read(*codec.unseal(codec.seal([action.message]))[0], FRAGMENTS)
    first = RunLine(0, "now", bench.config.to_dict(), "", bench.layout.fragment_sizes, {"atoll": "0"}, ())
    written = [first, *(action.record for action in bench.actions if isinstance(action, Write | Commit))]
    records = [decode_line(encode_line(0, record))[2] for record in written]
    snapshot = RunSnapshot(bench.config.norm_steps_max)
    for record in records:
        snapshot.feed(record)
    snapshot.run_state()
    status(fold(records[: len(records) // 2]))
    summarise(fold(records))


LIES = [
    lie
    for message in Learner(Bench(), "any").messages()
    for lie in lies.lies_about(message)
    if lie.kind == "Report" or lie.path[0] != "counters"
]
NEVER_PUBLISHED = [Lie("Announce", ("anchor",), Version(0, 10**6))]
ABSURD_TOKENS = [Lie("Report", ("counters", "tokens"), 10**6)]


def test_without_lies__both_learners_are_merged() -> None:
    for run in RUNS:
        lines = attack(run, (), range(0)).written(SlotLine)
        assert {each.id.session.name for line in lines for each in line.merged} == {"liar", "honest"}


@given(st.sampled_from(list(RUNS)), st.lists(st.sampled_from(LIES), max_size=4), st.integers(0, 3), st.integers(1, 6))
@example("steps", NEVER_PUBLISHED, 0, 6)
@example("tokens", ABSURD_TOKENS, 0, 6)
@example("recipe", ABSURD_TOKENS, 0, 6)
def test_any_lies__leave_the_syncer_and_the_others_unharmed(run: str, told: list[Lie], start: int, count: int) -> None:
    lies_about_tokens = any(lie.path == ("counters", "tokens") and lie.value > TOKENS for lie in told)
    assume(not (run == "steps" and start < FRAGMENTS and lies_about_tokens))  # The next two tests have this case.
    check_output(attack(run, told, range(start, start + count)))


def test_absurd_batch__of_a_learner_that_leaves_in_its_first_interval__is_forgotten() -> None:
    check_output(attack("steps", ABSURD_TOKENS, range(1)))


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="without a stated batch, the largest first batch counts")
def test_absurd_batch__in_the_whole_first_interval__does_not_lengthen_a_run_in_steps() -> None:
    check_output(attack("steps", ABSURD_TOKENS, range(FRAGMENTS)))


@pytest.mark.parametrize("message_with", [Report, lies.leave])
@pytest.mark.parametrize(("batch_tokens", "remedy"), [(0, "atoll set RUN tokens=TOTAL"), (TOKENS, "--new-recipe")])
def test_one_absurd_step__is_refused__even_after_many_honest_ones(batch_tokens: int, remedy: str, message_with) -> None:
    bench = Bench(steps=0, tokens=10**6, recipe_batch_tokens=batch_tokens, learners=1)
    bench.join("liar")
    bench.report("liar", 1000)
    assert not bench.sent_to("liar", Refuse)
    overwritten = (10**6,) * bench.config.fragments
    bench.receive_from("liar", message_with(replace(bench.counters(1001), tokens=2 * 10**6, overwritten=overwritten)))
    assert bench.core.roster.settled_tokens() == 0
    [refusal] = bench.sent_to("liar", Refuse)
    assert "reports 1,900,000 tokens per step" in refusal.message
    assert remedy in refusal.message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "steps"),
    [
        ("steps", range(3, 4)),
        ("tokens", range(STEPS)),
        ("epochs", range(STEPS)),
        ("recipe", range(STEPS)),
    ],
)
def test_each_lie__leaves_the_syncer_and_the_others_unharmed(run: str, steps: range) -> None:
    for lie in LIES:
        try:
            check_output(attack(run, [lie], steps))
        except Exception as error:
            error.add_note(f"the lie was {lie}")
            raise
