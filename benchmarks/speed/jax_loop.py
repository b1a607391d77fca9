"""The training step of `overhead --model jax`: a Flax transformer of 0.9M parameters with stacked layers."""

from __future__ import annotations

from functools import partial
from typing import Any

import flax.linen as nn
import jax
import optax

WIDTH = 128
LAYERS = 4
VOCABULARY = 257
OPTIMIZER = optax.adamw(1e-3)


class Block(nn.Module):
    @nn.compact
    def __call__(self, x: Any, _: None) -> tuple[Any, None]:
        x += nn.MultiHeadAttention(4)(nn.LayerNorm()(x), mask=nn.make_causal_mask(x[..., 0]))
        return x + nn.Dense(WIDTH)(nn.gelu(nn.Dense(4 * WIDTH)(nn.LayerNorm()(x)))), None


BLOCKS = nn.scan(Block, variable_axes={"params": 0}, split_rngs={"params": True}, length=LAYERS)
MODEL = nn.Sequential(
    [nn.Embed(VOCABULARY, WIDTH), lambda x: (x, None), BLOCKS(), lambda x, _: x, nn.Dense(VOCABULARY)]
)


def initial_state(inputs: Any) -> tuple[Any, Any]:
    """Return the parameters and the optimizer's state."""
    params = MODEL.init(jax.random.key(0), inputs)
    return params, OPTIMIZER.init(params)


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params: Any, state: Any, inputs: Any, targets: Any) -> tuple[Any, Any, Any]:
    def loss_of(params: Any) -> Any:
        return optax.softmax_cross_entropy_with_integer_labels(MODEL.apply(params, inputs), targets).mean()

    loss, gradients = jax.value_and_grad(loss_of)(params)
    updates, state = OPTIMIZER.update(gradients, state, params)
    return optax.apply_updates(params, updates), state, loss
