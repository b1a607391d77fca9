"""Statistics of JAX models are found by their type or collection, and by their names only if there is neither.

Another test runs these in a process of their own, because a process that has started JAX must not fork.
"""

from __future__ import annotations

from typing import Any

import jax.numpy as jnp
import pytest
from flax import nnx

from atoll.learner.jax.backend import JaxBackend
from atoll.learner.jax.statistics import omitted_statistics
from atoll.tensors.layout import BUFFER, PARAMETER

ONE = jnp.ones(2)


class Usage(nnx.Variable):
    """A statistic of the user's own."""


class Network(nnx.Module):
    def __init__(self) -> None:
        self.first = nnx.BatchNorm(2, rngs=nnx.Rngs(0))
        self.mean = nnx.Param(ONE + 1)
        self.counts = Usage(ONE + 2)
        self.keys = nnx.Cache(ONE + 3)


def names(params: Any, kind: str) -> set[str]:
    return {spec.name.removesuffix(".value") for spec in JaxBackend(params).specs() if spec.kind == kind}


@pytest.mark.parametrize("given", [nnx.state, lambda model: model], ids=["state", "model"])
def test_nnx(given) -> None:
    params = given(Network())
    assert names(params, BUFFER) == {"first.mean", "first.var", "counts"}
    assert names(params, PARAMETER) == {"first.scale", "first.bias", "mean"}
    assert omitted_statistics(params, JaxBackend(params).specs()) == []


@pytest.mark.parametrize(
    ("params", "statistics"),
    [
        ({"params": {"mean": ONE}, "codebook": {"sizes": ONE}, "cache": {"keys": ONE}}, {"codebook.sizes"}),
        (({"bn": {"scale": ONE}}, {"bn/~/var_ema": {"average": ONE}}), {"1.bn/~/var_ema.average"}),
        ({"mean": {"kernel": ONE}, "norm": {"running_var": ONE}}, {"norm.running_var"}),
        ({"gen": {"params": {"w": ONE}, "spectral": {"u": ONE}, "cache": {"k": ONE}}}, {"gen.spectral.u"}),
    ],
    ids=["Linen", "Haiku", "plain", "nested"],
)
def test_other_pytrees(params: Any, statistics: set[str]) -> None:
    assert names(params, BUFFER) == statistics
    assert len(names(params, PARAMETER)) == 1


def test_parts_beside_the_params__are_trained() -> None:
    params = {"params": {"kernel": ONE}, "head": {"kernel": ONE}, "memory_tokens": ONE, "w_mean": ONE}
    assert len(names(params, PARAMETER)) == 4


def test_parameters_without_their_statistics__are_noticed() -> None:
    params = nnx.state(model := Network(), nnx.Param)
    assert omitted_statistics(params, JaxBackend(params).specs()) == [type(model).__name__, "first"]
    linen = {"BatchNorm_0": {"scale": ONE}, "Dense_0": {"kernel": ONE}, "LayerNorm_0": {"scale": ONE}}
    assert omitted_statistics(linen, JaxBackend(linen).specs()) == ["BatchNorm_0"]
