"""What `atoll resume --new-recipe` makes of the sites' proposals (R53)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from atoll.control.plan_change import PlanChange, plan_of_site
from atoll.errors import ConfigError
from atoll.plan.proposals import plan_conflict, plan_of
from atoll.plan.stages import Position, next_plan
from atoll.protocol.config import Length
from atoll.protocol.hyperparameters import stated_values
from atoll.protocol.plan import NO_OPTIONS, PlanOptions, Proposal

FIRST = Proposal(Length(steps=100), 64)
DOUBLED = Proposal(Length(steps=50), 128)


def change_at_half(given: PlanOptions = NO_OPTIONS, first_options: PlanOptions = NO_OPTIONS) -> PlanChange:
    plan = plan_of(FIRST, first_options)
    position = Position(plan, progress=0.5, tokens=plan.length.tokens / 2, epochs=0)
    return PlanChange(present=plan, position=position, given=given, is_adopted=False)


def test_sites__are_grouped_by_their_plan__in_whatever_unit_they_state_it() -> None:
    in_tokens = Proposal(Length(tokens=6400), 128)
    candidates = change_at_half().candidates({"a": DOUBLED, "b": FIRST, "c": in_tokens})
    assert list(map(str, candidates)) == [
        "a, c: 50 steps of 128 tokens instead of 100 steps of 64 tokens",
        "b: the same length, batch and model as now",
    ]
    plan = plan_of_site(candidates, "c")
    assert [plan_conflict(plan, proposal) is None for proposal in (DOUBLED, FIRST, in_tokens)] == [True, False, True]


def test_a_config_that_leaves_nothing_to_train__is_shown__and_cannot_be_chosen() -> None:
    candidates = change_at_half().candidates({"a": Proposal(Length(steps=50), 64), "b": DOUBLED})
    assert "leaves nothing to train" in str(candidates[0])
    with pytest.raises(ConfigError, match="the config of a cannot work"):
        plan_of_site(candidates, "a")
    with pytest.raises(ConfigError, match="'c' has proposed nothing; name one of a, b"):
        plan_of_site(candidates, "c")


def test_an_earlier_option__still_wins__and_the_owner_sees_that() -> None:
    change = change_at_half(first_options=PlanOptions(length=Length(tokens=9000)))
    [candidate] = change.candidates({"a": DOUBLED})
    assert (candidate.plan.length.tokens, candidate.plan.batch_tokens) == (9000, 128)
    assert "an earlier option overrides the config's 6,400 tokens; to change that, add --tokens" in candidate.text


def test_a_change_of_the_sites__keeps_the_rest_of_the_plan() -> None:
    plan = change_at_half(PlanOptions(sites=3)).without_sites()
    assert (plan.sites, plan.length.tokens, plan.batch_tokens) == (3, 6400, 64)
    assert plan_conflict(plan, FIRST) is None
    assert plan_conflict(plan, DOUBLED) is not None


def test_steps_in_an_option__count_in_the_next_batch() -> None:
    change = change_at_half(PlanOptions(length=Length(steps=50)))
    change.check_options()
    assert plan_of_site(change.candidates({"a": DOUBLED}), "a").length.tokens == 6400
    with pytest.raises(ConfigError, match="leaves nothing to train"):
        change_at_half(PlanOptions(length=Length(tokens=3200))).check_options()


def test_a_site_that_states_no_batch__agrees_with_those_that_keep_theirs() -> None:
    [candidate] = change_at_half().candidates({"a": FIRST, "b": FIRST._replace(batch_tokens=0)})
    assert candidate.sites == ("a", "b")


def test_without_a_batch__only_a_confirmed_length_binds_the_sites() -> None:
    first, longer = Proposal(Length(steps=100)), Proposal(Length(steps=120))
    forked = replace(plan_of(first, NO_OPTIONS), stage=7)
    assert plan_conflict(forked, longer) is None
    assert plan_conflict(next_plan(forked, first, NO_OPTIONS), longer) is not None


def test_another_batch_in_an_option__keeps_the_tokens__and_admits_unchanged_configs() -> None:
    plan = change_at_half(PlanOptions(batch_tokens=128), PlanOptions(batch_tokens=64)).without_sites()
    assert plan.length.tokens == 6400
    assert plan_conflict(plan, FIRST._replace(batch_tokens=128)) is None


def with_rates(*rates: float) -> Proposal:
    return FIRST._replace(hyperparameters=stated_values(("lr", rate) for rate in rates))


def test_sites__are_grouped_by_their_hyperparameters__and_the_chosen_ones_become_the_plans() -> None:
    change = replace(change_at_half(), present=next_plan(plan_of(FIRST, NO_OPTIONS), with_rates(0.02), NO_OPTIONS))
    candidates = change.candidates({"a": with_rates(0.005, 0.1), "b": with_rates(0.02), "c": with_rates(0.1, 0.005)})
    assert list(map(str, candidates)) == [
        "a, c: lr=0.005/0.1 instead of 0.02",
        "b: the same length, batch and model as now",
    ]
    assert plan_of_site(candidates, "c").hyperparameters == (("lr", (0.005, 0.1)),)


def test_unknown_hyperparameters__are_no_difference() -> None:
    [candidate] = change_at_half().candidates({"a": with_rates(), "b": with_rates(0.02)})
    assert str(candidate) == "a, b: lr=0.02"


def test_new_options__keep_the_hyperparameters() -> None:
    change = replace(
        change_at_half(PlanOptions(sites=3)),
        present=next_plan(plan_of(FIRST, NO_OPTIONS), with_rates(0.02), NO_OPTIONS),
    )
    assert change.without_sites().hyperparameters == (("lr", (0.02,)),)
