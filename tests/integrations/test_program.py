"""The parts that all integrations share, and what makes a learner's batches a fair sample."""

from __future__ import annotations

from dataclasses import make_dataclass
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.integrations.torchtitan.settings import settings_of
from atoll.learner.data.file_stream import is_fair
from atoll.learner.data.sources import in_turns
from atoll.learner.options import JoinOptions
from atoll.plugin.program import Program, vocabulary_of


@pytest.mark.parametrize(
    "tokenizer",
    [
        SimpleNamespace(get_vocab=lambda: {"b": 1, "a": 0}),
        SimpleNamespace(_tokenizer_model=SimpleNamespace(id_to_piece="ab".__getitem__, get_piece_size=lambda: 2)),
        SimpleNamespace(_tokenizer=SimpleNamespace(tokenizer=SimpleNamespace(_mergeable_ranks={"b": 1, "a": 0}))),
    ],
    ids=["Hugging Face", "SentencePiece", "tiktoken"],
)
def test_vocabulary__is_found_inside_the_classes_of_programs(tokenizer: object) -> None:
    assert (vocabulary_of(tokenizer), vocabulary_of(object()), vocabulary_of(None)) == (["a", "b"], [], [])


def test_the_users_arguments__win_over_those_of_the_program() -> None:
    program = Program(length={"steps": 5}, settings={"theta": 1e4}, options={"accumulation": 2, "keep_lr": True})
    given = program.join(dict, epochs=1, options=JoinOptions(accumulation=4))
    assert given == {
        "epochs": 1,
        "options": JoinOptions(accumulation=4, keep_lr=True, compatibility_tag=" ;; theta=10000"),
    }
    assert program.join(dict)["steps"] == 5


def test_torchtitan__settings_of_equal_layers_count_once__and_the_context_is_free() -> None:
    rope = make_dataclass("Rope", ["theta", "max_context_length"])
    layer = make_dataclass("Layer", ["rope", "eps"])
    model = make_dataclass("Model", ["layers"])([layer(rope(5, 16), eps) for eps in (1, 2)])
    assert settings_of(model) == {"model.layers.rope": "Rope", "model.layers.rope.theta": 5, "model.layers.eps": [1, 2]}


@pytest.mark.parametrize(
    ("ranks", "shuffles", "mixed_share", "fair"),
    [(1, True, 0, False), (16, True, 0, True), (16, False, 0, False), (1, False, 0.95, True), (1, True, 0.5, False)],
)
def test_batches__are_fair_if_most_come_from_all_over_their_sources(ranks, shuffles, mixed_share, fair) -> None:
    kinds = {True: mixed_share, False: 1 - mixed_share}
    sources = [SimpleNamespace(is_mixed=kind, weight=weight, shuffles=shuffles) for kind, weight in kinds.items()]
    assert is_fair(SimpleNamespace(sources=sources, ranks=ranks, workers=2)) == fair


@given(st.lists(st.integers(0, 5), max_size=6), st.integers(1, 4))
def test_pieces_in_turns__yield_each_item_once__in_its_order(sizes: list[int], width: int) -> None:
    pieces = [[(piece, index) for index in range(size)] for piece, size in enumerate(sizes)]
    items = list(in_turns([each.__iter__ for each in pieces], width))
    assert sorted(items, key=lambda item: item[0]) == [item for each in pieces for item in each]
    assert all(index == 0 for _, index in items[: sum(map(bool, sizes[:width]))])
