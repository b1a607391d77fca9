"""Learners that train on the same batches are reported, and no others."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.pytorch.checks.first_batches import FirstBatches
from atoll.protocol.messages import Advice, Counters, Report
from tests.support.syncer_bench import Bench


def checksum(seed: int, wrap=lambda model: model, tokens: int = 100) -> int:
    model = wrap(torch.nn.Embedding(100, 2))
    chance = torch.Generator().manual_seed(seed)
    check = FirstBatches(model)
    for _ in range(5):
        model(input=torch.randint(tokens, (2, 8), generator=chance))
        with torch.no_grad():
            model(input=torch.arange(16).view(2, 8))  # all learners evaluate on the same batches
        check.after_batch()
    assert not model._forward_pre_hooks
    return check.checksum()


def test_checksum__depends_only_on_the_training_batches() -> None:
    assert 0 != checksum(0) == checksum(0) != checksum(1)
    assert checksum(0, tokens=1) == 0


@pytest.mark.slow
def test_a_compiled_model__is_checked__and_not_compiled_again() -> None:
    graphs = []

    def compiled(model):
        return torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)

    assert checksum(0, compiled) == checksum(0)
    assert len(graphs) == 2, "one with gradients, and one without"


def test_the_syncer__names_both_learners_once() -> None:
    bench = Bench(learners=5)
    checksums = {"a": 7, "b": 8, "c": 7, "d": 0, "e": 0}
    for name in checksums:
        bench.join(name)
    for steps in (1, 2):
        for name, first in checksums.items():
            bench.say(name, Report(Counters(steps, 100 * steps), first_batches=first))
    [advice] = [each for name in checksums for each in bench.told(name, Advice)]
    assert advice.text.startswith("learner c trains on the same batches as learner a")
