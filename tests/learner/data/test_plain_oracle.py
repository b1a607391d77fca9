"""Atoll trains only on samples that the plain script yields, and on none more often, or it refuses with a remedy.

The streams and the stories are generated. The oracle is a plain loop over the same loaders, without Atoll.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from tests.support.corpus import STEP_S
from tests.support.data_stories import Change, Event, Run, Script, Setup, stories
from tests.support.source_kinds import Place

ROWS = 1800
PASSES = 3
READ_SHARE = 0.9
"""The law on repeats holds until this share of a pass is read."""


class State(Enum):
    """The rows of a pass, which may depend on the earlier passes."""

    NONE = auto()
    OWN_GENERATOR = auto()
    NEXT_SHARD = auto()


class Shuffle(Enum):
    NONE = auto()
    BY_EPOCH = auto()
    BY_COUNTER = auto()
    GLOBAL_GENERATOR = auto()
    UNSEEDED = auto()
    UNSEEDED_AFTER_A_PASS = auto()


class Recipe(NamedTuple):
    state: State = State.NONE
    shuffle: Shuffle = Shuffle.NONE
    holds_out_every: int = 0
    filters: bool = False
    """Whether it drops a few rows for their content, none of them among the first."""
    is_indexable: bool = False
    workers: int = 0
    keeps_workers: bool = False


class Stream(IterableDataset):
    """Divides each pass among the ranks and their workers."""

    def __init__(self, recipe: Recipe, place: Place) -> None:
        self.recipe = recipe
        self.place = place
        self.generator = random.Random(0)
        self.passes = 0
        self.epoch = 0
        self.restored = place.restored

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __getitem__(self, row: int) -> int:
        return range(ROWS)[row]

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        samples = islice(self._samples(), self.place.rank + self.restored * self.place.ranks, None, self.place.ranks)
        self.restored = 0
        for row in samples if worker is None else islice(samples, worker.id, None, worker.num_workers):
            if self._keeps(row):
                yield self[row] if row < ROWS else row
        self.passes += 1

    def _samples(self) -> Iterator[int]:
        first = self.passes * ROWS if self.recipe.state is State.NEXT_SHARD else 0
        for row in self._shuffled(list(range(first, first + ROWS))):
            yield self.generator.randrange(10**12) if self.recipe.state is State.OWN_GENERATOR else row

    def _shuffled(self, rows: list[int]) -> list[int]:
        is_seeded = self.recipe.shuffle is not Shuffle.UNSEEDED and not self.passes
        match self.recipe.shuffle:
            case Shuffle.BY_EPOCH:
                random.Random(self.epoch).shuffle(rows)
            case Shuffle.BY_COUNTER:
                random.Random(self.passes).shuffle(rows)
            case Shuffle.GLOBAL_GENERATOR if not self.recipe.workers:  # Each worker has another seed.
                random.shuffle(rows)
            case Shuffle.UNSEEDED | Shuffle.UNSEEDED_AFTER_A_PASS if not is_seeded:
                random.Random(f"{self.place.start} {self.passes}").shuffle(rows)
        return rows

    def _keeps(self, row: int) -> bool:
        is_held_out = self.recipe.holds_out_every and row % self.recipe.holds_out_every == 7
        is_bad = self.recipe.filters and row > 300 and row % 97 == 5
        return not is_held_out and not is_bad


class SizedStream(Stream):
    def __len__(self) -> int:
        return ROWS // self.place.ranks


def loader_of(recipe: Recipe, place: Place) -> DataLoader:
    stream = (SizedStream if recipe.is_indexable else Stream)(recipe, place)
    keeps_workers = recipe.keeps_workers and recipe.workers > 0
    workers = {"num_workers": recipe.workers, "multiprocessing_context": "fork"} if recipe.workers else {}
    return DataLoader(stream, place.batch, collate_fn=list, persistent_workers=keeps_workers, **workers)


def plain_passes(recipe: Recipe) -> Iterator[Counter[int]]:
    """Yield the samples that the script trains on without Atoll, after each of its passes."""
    loader = loader_of(recipe, Place(batch=100))
    samples = Counter[int]()
    for epoch in range(PASSES):
        loader.dataset.set_epoch(epoch)
        samples = samples + Counter(sample for batch in loader for sample in batch)
        yield samples


RECIPES = st.builds(
    Recipe,
    st.sampled_from(State),
    st.sampled_from(Shuffle),
    st.sampled_from([0, 50, 1000]),
    st.booleans(),
    st.booleans(),
    workers=st.just(0),
    keeps_workers=st.booleans(),
)
LATE_AND_KILLED = (
    [Setup(), Setup(ticks_per_step=3)],
    [Event(0.4, Change.JOIN, Setup()), Event(0.8, Change.KILL, Setup())],
)
TWO_RANKS = Setup(ranks=2)
ALL_RESTART_IN_THE_SECOND_PASS = ([TWO_RANKS] * 2, [Event(0.2, Change.STAGE, TWO_RANKS)] * 2)


@settings(
    max_examples=settings().max_examples // 4,
    derandomize=True,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],  # Shrinking a whole fleet takes minutes.
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(recipe=RECIPES, story=stories())
@example(recipe=Recipe(State.OWN_GENERATOR), story=LATE_AND_KILLED)
@example(recipe=Recipe(State.NEXT_SHARD), story=LATE_AND_KILLED)
@example(recipe=Recipe(holds_out_every=50, is_indexable=True), story=LATE_AND_KILLED)
@example(recipe=Recipe(filters=True, is_indexable=True), story=LATE_AND_KILLED)
@example(recipe=Recipe(shuffle=Shuffle.UNSEEDED_AFTER_A_PASS), story=LATE_AND_KILLED)
@example(recipe=Recipe(shuffle=Shuffle.UNSEEDED_AFTER_A_PASS), story=ALL_RESTART_IN_THE_SECOND_PASS)
@example(recipe=Recipe(State.NEXT_SHARD, Shuffle.BY_COUNTER, keeps_workers=True), story=LATE_AND_KILLED)
def test_any_stream__trains_on_the_samples_of_the_plain_script__or_is_refused(recipe, story, clock) -> None:
    check_against_plain_script(recipe, story, clock)


@pytest.mark.slow
@settings(  # Each pass of each rank forks its workers, so an example takes about half a minute.
    max_examples=4,
    derandomize=True,
    deadline=None,
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(recipe=RECIPES, story=stories())
@example(recipe=Recipe(State.OWN_GENERATOR), story=LATE_AND_KILLED)
@example(recipe=Recipe(holds_out_every=50, is_indexable=True), story=LATE_AND_KILLED)
@example(recipe=Recipe(State.NEXT_SHARD, Shuffle.BY_COUNTER, keeps_workers=True), story=LATE_AND_KILLED)
def test_any_stream_with_workers__trains_on_the_samples_of_the_plain_script(recipe, story, clock) -> None:
    check_against_plain_script(recipe._replace(workers=2), story, clock)


def check_against_plain_script(recipe: Recipe, story, clock) -> None:
    founders, events = story
    oracle = list(plain_passes(recipe))
    run = Run(Script(lambda place: loader_of(recipe, place), samples=oracle[0].total()), founders, clock, STEP_S)
    for passes, plain in enumerate(oracle, 1):
        for event in events[passes - 1 :: PASSES]:  # So sites also start and end in the later passes.
            run.train_until(passes - 1 + event.share)
            run.apply(event)
        run.train_until(passes - 1 + READ_SHARE - 0.1 * (passes - 1))
        trained = Counter(run.samples)
        assert not trained.keys() - oracle[-1].keys(), "the plain script never trains on these"
        assert (trained - plain).total() <= 0.01 * trained.total() + run.excused
    run.close()
    assert all("; " in refusal for refusal in run.refusals), "each has a remedy"
    setups = [*founders, *(event.setup for event in events)]
    are_sites_alike = len({(setup.ranks, setup.batch) for setup in setups}) == 1
    is_random = recipe.shuffle in (Shuffle.UNSEEDED, Shuffle.UNSEEDED_AFTER_A_PASS)
    if are_sites_alike and not is_random and not any(setup.restores for setup in setups):
        assert not run.refusals
    if not is_random:
        assert len(run.samples) > 2 * oracle[0].total()
