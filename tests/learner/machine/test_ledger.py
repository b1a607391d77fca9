"""Tests how a learner counts its steps and tokens."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from atoll.learner.machine.ledger import LearnerLedger
from atoll.protocol.messages import Counters
from atoll.syncer.machine.learners.ledger import SessionAccount

FRAGMENTS = 3


class Books(RuleBasedStateMachine):
    """Any legal history: every token-fragment has exactly one outcome at every moment (R8)."""

    def __init__(self) -> None:
        super().__init__()
        self.ledger = LearnerLedger.empty(FRAGMENTS)
        self.theta = [0] * FRAGMENTS
        self.sent = [0] * FRAGMENTS

    @rule(tokens=st.integers(1, 10**6))
    def step(self, tokens: int) -> None:
        self.ledger.step(tokens, 1.0)
        self.theta = [r + tokens for r in self.theta]

    @rule(fragment=st.integers(0, FRAGMENTS - 1))
    def capture(self, fragment: int) -> None:
        ledger = self.ledger.fragments[fragment]
        if ledger.in_flight_steps or not ledger.local_steps:
            return
        _, tokens = ledger.capture()
        assert tokens == self.theta[fragment], "what is sent is what theta holds"
        self.sent[fragment] = tokens

    @rule(fragment=st.integers(0, FRAGMENTS - 1), overwrite=st.booleans(), contains=st.booleans())
    def apply(self, fragment: int, overwrite: bool, contains: bool) -> None:
        ledger = self.ledger.fragments[fragment]
        contains = contains and ledger.in_flight_steps > 0
        detached = ledger.detached
        ledger.count_update(contains_in_flight=contains, overwrite=overwrite)
        if overwrite:
            self.theta[fragment] = 0
        elif contains and not detached:
            self.theta[fragment] -= self.sent[fragment]

    @precondition(lambda self: any(b.in_flight_steps for b in self.ledger.fragments))
    @rule(refused=st.booleans())
    def outcome(self, refused: bool) -> None:
        fragment = next(i for i, b in enumerate(self.ledger.fragments) if b.in_flight_steps)
        ledger = self.ledger.fragments[fragment]
        if not refused:
            ledger.count_miss()
        elif ledger.count_refusal():
            self.theta[fragment] = 0

    @invariant()
    def everything_has_one_outcome(self) -> None:
        self.ledger.check()

    @invariant()
    def theta_holds_what_is_pending(self) -> None:
        for fragment, ledger in enumerate(self.ledger.fragments):
            held = ledger.local_tokens + (0 if ledger.detached else ledger.in_flight_tokens)
            assert self.theta[fragment] == held


TestBooks = Books.TestCase


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 5)), max_size=8))
def test_the_syncer_takes_only_counters_that_grow(rows: list[tuple[int, int]]) -> None:
    account = SessionAccount.empty(1)
    for tokens, overwritten in rows:
        before = account.received
        ok = not account.receive(Counters(tokens, tokens, 0.0, (overwritten,), (0,)))
        grows = tokens >= before.tokens and overwritten >= before.overwritten[0]
        assert ok == (grows and overwritten <= tokens)
        assert account.received == (Counters(tokens, tokens, 0.0, (overwritten,), (0,)) if ok else before)


def test_counters_of_another_shape_are_refused() -> None:
    assert SessionAccount.empty(2).receive(Counters(1, 1, 0.0, (0,), (0,)))


@given(*[st.integers(0, 300)] * 4)
def test_counters_that_do_not_add_up_are_refused(tokens: int, merged: int, overwritten: int, lost: int) -> None:
    account = SessionAccount.empty(1)
    account.merged[0] = merged
    taken = not account.receive(Counters(min(1, tokens), tokens, 0.0, (overwritten,), (lost,)))
    assert taken == (merged + overwritten + lost <= tokens)
    if taken:
        assert account.unsettled(0) == tokens - merged - overwritten - lost
        assert min(account.lost_at_end()) >= 0


def test_a_learner_that_leaves_may_count_as_lost_what_was_merged_meanwhile() -> None:
    account = SessionAccount.empty(1)
    account.merged[0] = 100
    assert not account.receive(Counters(1, 100, 0.0, (0,), (100,)), leaving=True)
    assert account.receive(Counters(1, 100, 0.0, (100,), (100,)), leaving=True)


def test_tokens_claimed_as_overwritten_and_then_merged__count_once() -> None:
    account = SessionAccount.empty(1)
    assert not account.receive(Counters(2, 200, overwritten=(200,), lost=(0,)), leaving=True)
    account.merged[0] += 150
    assert (account.overwritten_at_end(), account.lost_at_end()) == ((50,), (0,))
