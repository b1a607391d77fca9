"""The byte model: shapes, causality, loss at the start, and even fragments."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.pytorch.names import specs_of
from atoll.tensors.layout import BALANCE_MAX, largest_balanced_fragments, make_layout
from benchmarks.recipe.model import MODELS, ByteModel, ModelConfig, build_model, rotate

NANO = ModelConfig(layers=2, width=16, heads=2, hidden=24, context=12)


def nano() -> ByteModel:
    torch.manual_seed(1)
    model = ByteModel(NANO)
    for block in model.blocks:  # these weights start at zero, which would hide what attention sees
        torch.nn.init.normal_(block.attention.out.weight, std=0.5)
        torch.nn.init.normal_(block.mlp.down.weight, std=0.5)
    return model


@pytest.mark.parametrize(("name", "millions"), [("tiny", (0.7, 1.1)), ("small", (8.0, 12.0))])
def test_model__size_and_even_fragments(name, millions):
    with torch.device("meta"):
        specs = specs_of(ByteModel(MODELS[name]))
    assert millions[0] < sum(spec.size for spec in specs) / 1e6 < millions[1]
    for fragments in (2, 4, 8, 24):
        assert make_layout(specs, fragments).balance <= BALANCE_MAX
    assert largest_balanced_fragments(specs, limit=24, divides=24) == 24


def test_mini__is_small_and_has_even_fragments():
    specs = specs_of(build_model("mini", 0))
    assert sum(spec.size for spec in specs) == 130_368
    assert largest_balanced_fragments(specs, limit=24, divides=24) == 8


def test_model__has_one_embedding():
    embeddings = [spec.name for spec in specs_of(build_model("tiny", 0)) if spec.embedding]
    assert embeddings == ["embed.weight"]


def test_model__begins_near_the_uniform_loss():
    model = build_model("tiny", 0)
    tokens = torch.arange(128)[None]
    loss = torch.nn.functional.cross_entropy(model(tokens)[0], tokens[0])
    assert loss.item() == pytest.approx(torch.log(torch.tensor(256.0)).item(), abs=0.2)


def test_model__sees_only_the_past_and_all_of_it():
    model = nano()
    tokens = torch.arange(10)[None] + 60
    plain = model(tokens)
    changed = tokens.clone()
    changed[0, 4] = 200
    other = model(changed)
    assert torch.equal(plain[:, :4], other[:, :4])
    assert all(not torch.allclose(plain[0, i], other[0, i], atol=1e-4) for i in range(4, 10))


def test_model__knows_the_order_of_what_it_has_seen():
    model = nano()
    ab = model(torch.tensor([[1, 2, 3]]))[0, -1]
    ba = model(torch.tensor([[2, 1, 3]]))[0, -1]
    assert not torch.allclose(ab, ba, atol=1e-3)


def test_rotate__keeps_norms_and_depends_on_distance_only():
    query = torch.randn(8)
    key = torch.randn(8)
    q, k = (rotate(x.expand(1, 1, 9, 8))[0, 0] for x in (query, key))
    torch.testing.assert_close(q.norm(dim=1), query.norm().expand(9))
    scores = q @ k.T
    for shift in (1, 3):
        torch.testing.assert_close(scores[shift:, shift:], scores[:-shift, :-shift], rtol=1e-4, atol=1e-5)


def test_build_model__same_seed_same_bits_and_global_chance_is_left_alone():
    torch.manual_seed(3)
    before = torch.random.get_rng_state()
    one = build_model("tiny", 7)
    two = build_model("tiny", 7)
    other = build_model("tiny", 8)
    assert torch.equal(torch.random.get_rng_state(), before)
    assert all(torch.equal(a, b) for a, b in zip(one.parameters(), two.parameters(), strict=True))
    assert not torch.equal(one.embed.weight, other.embed.weight)


def test_model__wrong_names_lengths_and_shapes_are_refused():
    with pytest.raises(ValueError, match="model='huge' is unknown; use one of micro, mini, tiny, "):
        build_model("huge", 0)
    with pytest.raises(ValueError, match="length=13 must be at most the model's context=12"):
        nano()(torch.zeros(1, 13, dtype=torch.int64))
    with pytest.raises(ValueError, match="width=18 must be a multiple of"):
        ModelConfig(layers=1, width=18, heads=2, hidden=8, context=8)
    with pytest.raises(ValueError, match="layers=0"):
        ModelConfig(layers=0, width=16, heads=2, hidden=8, context=8)
