"""What every merge rule must do, whatever it does else."""

from __future__ import annotations

import math

import numpy as np
import pytest

from atoll.method.rules import MERGE_RULES
from atoll.storage.tape.records import SlotLine
from simulator.specs import LearnerSpec
from simulator.world import World


def merge(name: str, deltas: list[np.ndarray], weights: list[float]) -> np.ndarray:
    """By the formula in the module's docstring, in fp64."""
    rule = MERGE_RULES[name]
    total = sum(weights)
    shares = [weight / total for weight in weights]
    norms = [float(np.linalg.norm(delta)) for delta in deltas]
    factors = rule.coefficients(shares, norms)
    result: np.ndarray = sum(factor * delta for factor, delta in zip(factors, deltas, strict=True))
    length = float(np.linalg.norm(result))
    return result * (rule.gain(shares, norms, length) if rule.gain is not None and length else 1.0)


@pytest.fixture
def deltas() -> list[np.ndarray]:
    chance = np.random.default_rng(7)
    return [size * chance.standard_normal(50) for size in (0.5, 1.0, 4.0)]


@pytest.mark.parametrize("name", MERGE_RULES)
class TestEveryRule:
    def test_one_contribution__is_the_result(self, name: str, deltas: list[np.ndarray]) -> None:
        np.testing.assert_allclose(merge(name, deltas[:1], [3.0]), deltas[0])

    def test_equal_contributions__are_the_result(self, name: str, deltas: list[np.ndarray]) -> None:
        np.testing.assert_allclose(merge(name, [deltas[0]] * 3, [1.0, 2.0, 5.0]), deltas[0])

    def test_order_and_unit_of_the_weights__change_nothing(self, name: str, deltas: list[np.ndarray]) -> None:
        found = merge(name, deltas, [1.0, 2.0, 5.0])
        np.testing.assert_allclose(merge(name, deltas[::-1], [50.0, 20.0, 10.0]), found)

    def test_size__grows_with_that_of_the_contributions(self, name: str, deltas: list[np.ndarray]) -> None:
        found = merge(name, deltas, [1.0, 2.0, 5.0])
        np.testing.assert_allclose(merge(name, [10 * delta for delta in deltas], [1.0, 2.0, 5.0]), 10 * found)

    def test_zero_contributions__are_finite(self, name: str, deltas: list[np.ndarray]) -> None:
        factors = MERGE_RULES[name].coefficients([0.5, 0.5], [0.0, 2.0])
        assert len(factors) == 2
        assert all(map(math.isfinite, factors))

    def test_the_heaviest_learner__cannot_freeze_a_tensor(self, name: str, deltas: list[np.ndarray]) -> None:
        """A weak site may be the only one that trains an expert."""
        found = merge(name, [0 * deltas[0], deltas[1]], [4.0, 1.0])
        assert np.linalg.norm(found) > 0.04 * np.linalg.norm(deltas[1])


def test_a_schedule__can_follow_the_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    falling = MERGE_RULES["orthogonalize"]._replace(schedule=lambda learners, rounds, progress: (1 - progress / 2, 0))
    monkeypatch.setitem(MERGE_RULES, "orthogonalize", falling)
    world = World(seed=0, learners=[LearnerSpec(name="a")], steps=96, interval=24, fragments=1)
    world.run()
    assert [line.lr for line in world.records(SlotLine) if line.merged][:4] == pytest.approx([0.875, 0.75, 0.625, 0.5])
