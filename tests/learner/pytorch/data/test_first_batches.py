"""Learners that train on the same batches are stopped or warned, and no others."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from atoll.learner.pytorch.checks.first_batches import FirstBatches
from atoll.learner.pytorch.checks.open_loaders import OpenLoaders
from atoll.protocol.messages import HIDDEN_BATCHES, Advice, Counters, Leave, RefusalKind, Refuse, Report, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.syncer.machine.events import StreamClosed
from tests.support.syncer_bench import Bench


def checksum(seed: int, wrap=lambda model: model, tokens: int = 100) -> int:
    model = wrap(torch.nn.Embedding(100, 2))
    chance = torch.Generator().manual_seed(seed)
    model(input=torch.zeros(2, 8, dtype=torch.int64))  # The check begins after the first step.
    check = FirstBatches(model, OpenLoaders())
    for _ in range(5):
        model(input=torch.randint(tokens, (2, 8), generator=chance))
        with torch.no_grad():
            model(input=torch.arange(16).view(2, 8))  # all learners evaluate on the same batches
        check.after_batch()
    assert not model._forward_pre_hooks
    return check.checksum()


def test_checksum__depends_only_on_the_training_batches() -> None:
    assert 0 != checksum(0) == checksum(0) != checksum(1)
    assert checksum(0, tokens=1) == HIDDEN_BATCHES


@pytest.mark.parametrize("only_validates", [False, True])
def test_a_loader_that_was_open_before_the_reseeding__is_compared_despite_other_noise(only_validates: bool) -> None:
    def checksum_of(order_seed: int, noise_seed: int) -> int:
        torch.manual_seed(order_seed)
        loaders = OpenLoaders()
        batches = iter(torch.utils.data.DataLoader(torch.arange(400.0).view(100, 4), 4, shuffle=True))
        first = next(batches)
        torch.manual_seed(noise_seed)
        check = FirstBatches(model := torch.nn.Linear(4, 1), loaders)
        for _ in range(3):
            model((first if only_validates else next(batches)) + torch.randn(4, 4))
            check.after_batch()
        return check.checksum()

    assert (checksum_of(0, noise_seed=1) == checksum_of(0, noise_seed=2)) != only_validates
    assert checksum_of(0, noise_seed=1) != checksum_of(1, noise_seed=1)


class Ignoring(torch.nn.Module):
    def forward(self, *_: Any) -> None:
        pass


@pytest.mark.parametrize(
    "passes",
    [
        lambda own, common: [(own,), (common,)],
        lambda own, common: [(common,), (own,)],
        lambda own, common: [(SimpleNamespace(rows=own), common)],
        lambda own, common: [(own.numpy(), common)],
        lambda own, common: [([str(own)], common)],
    ],
    ids=["replay last", "replay first", "an object", "an array", "texts"],
)
def test_an_input_that_all_sites_share__does_not_hide_whether_their_batches_are_equal(passes) -> None:
    checksums = []
    for site in (0, 0, 1):
        check = FirstBatches(model := Ignoring(), OpenLoaders())
        for step in range(5):
            for inputs in passes(torch.tensor([site, step]), torch.tensor([step])):
                model(*inputs)
            check.after_batch()
        checksums.append(check.checksum())
    assert 0 != checksums[0] == checksums[1] != checksums[2]


@pytest.mark.parametrize(
    ("is_seeded", "draw", "expected"), [(False, int, HIDDEN_BATCHES), (True, int, 0), (False, random.random, 0)]
)
def test_hidden_inputs__are_reported__unless_they_follow_the_learners_seed(is_seeded, draw, expected: int) -> None:
    check = FirstBatches(model := Ignoring(), OpenLoaders(), is_seeded=is_seeded)
    for _ in range(5):
        model.forward(draw())  # No hook runs, as in a compiled step.
        check.after_batch()
    assert check.checksum() == expected


def test_a_second_learner_with_hidden_inputs__is_stopped__with_the_waiver() -> None:
    [refusal] = fleet({"a": HIDDEN_BATCHES, "b": HIDDEN_BATCHES}).sent_to("b", Refuse)
    assert "learner.data_seed" in refusal.message
    assert "--no-verify-data" in refusal.message


@pytest.mark.slow
def test_a_compiled_model__is_checked__and_not_compiled_again() -> None:
    graphs = []

    def compiled(model):
        return torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)

    assert checksum(0, compiled) == checksum(0)
    assert len(graphs) == 2, "one with gradients, and one without"


def fleet(checksums: dict[str, int], *, private: bool = False) -> Bench:
    bench = Bench(learners=len(checksums))
    for name in checksums:
        bench.join(name)
    for steps in (1, 2):
        for name, first in checksums.items():
            bench.receive_from(name, Report(Counters(steps, 100 * steps, private=private), first_batches=first))
    return bench


def test_the_syncer__stops_the_second_learner__and_names_the_first_and_the_remedy() -> None:
    bench = fleet({"a": 7, "b": 8, "c": 7, "d": 0, "e": 0})
    assert [member.session.name for member in bench.core.roster] == ["a", "b", "d", "e"]
    [refusal] = bench.sent_to("c", Refuse)
    assert refusal.kind is RefusalKind.DATA
    assert refusal.message.startswith("learner c trains on the same batches as learner a")
    assert "learner.data_seed" in refusal.message


def test_private_data__is_not_compared() -> None:
    bench = fleet({"a": 7, "c": 7}, private=True)
    assert not bench.sent_to("a", Advice) + bench.sent_to("c", Advice)
    assert len(bench.core.roster) == 2


@pytest.mark.parametrize(("name", "original"), [("a", "as before its restart"), ("b", "as learner a")])
def test_a_restart_or_a_replacement__is_only_warned__but_the_next_copy_is_stopped(name: str, original: str) -> None:
    bench = fleet({"a": 7})
    bench.receive_from("a", Leave(Reason(ReasonCode.LEFT), Counters(2, 200), Timings()))
    bench.feed(StreamClosed(bench.streams["a"]))
    for late in (name, "c"):
        bench.join(late)
        bench.receive_from(late, Report(Counters(1, 100), first_batches=7))
    [advice] = bench.sent_to(name, Advice)
    assert original in advice.text
    assert not bench.sent_to(name, Refuse)
    [refusal] = bench.sent_to("c", Refuse)
    assert f"as learner {name}" in refusal.message


def test_a_copy__trains_while_the_original_is_disconnected() -> None:
    bench = fleet({"a": 7})
    bench.feed(StreamClosed(bench.streams["a"]))
    bench.join("b")
    bench.receive_from("b", Report(Counters(1, 100), first_batches=7))
    assert bench.sent_to("b", Advice)
    assert not bench.sent_to("b", Refuse)
