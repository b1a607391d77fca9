"""A JAX loop with a Flax transformer of stacked layers: `jax_loop.py SIZE`."""

import sys
from functools import partial
from typing import Any

import flax.linen as nn
import jax
import optax

from benchmarks.table.scripts.gate import IS_LEARNER, Gate
from benchmarks.table.scripts.sizes import LENGTH, SIZES
from benchmarks.table.scripts.text import random_rows

VOCABULARY = 256
OPTIMIZER = optax.adam(1e-3)


class Block(nn.Module):
    heads: int

    @nn.compact
    def __call__(self, x: Any, _: None) -> tuple[Any, None]:
        width = x.shape[-1]
        x += nn.MultiHeadAttention(self.heads)(nn.LayerNorm()(x), mask=nn.make_causal_mask(x[..., 0]))
        return x + nn.Dense(width)(nn.gelu(nn.Dense(4 * width)(nn.LayerNorm()(x)))), None


def main(size_name: str) -> None:
    size = SIZES[size_name]
    blocks = nn.scan(Block, variable_axes={"params": 0}, split_rngs={"params": True}, length=size.layers)
    embed = nn.Embed(VOCABULARY, size.width)
    model = nn.Sequential([embed, lambda x: (x, None), blocks(size.heads), lambda x, _: x, nn.Dense(VOCABULARY)])

    @partial(jax.jit, donate_argnums=(0, 1))
    def train_step(params: Any, state: Any, rows: Any) -> tuple[Any, Any, Any]:
        def loss_of(params: Any) -> Any:
            logits = model.apply(params, rows[:, :-1])
            return optax.softmax_cross_entropy_with_integer_labels(logits, rows[:, 1:]).mean()

        loss, gradients = jax.value_and_grad(loss_of)(params)
        updates, state = OPTIMIZER.update(gradients, state, params)
        return optax.apply_updates(params, updates), state, loss

    batches = random_rows(size.rows)
    params = jax.jit(model.init)(jax.random.key(0), next(batches)[:, :-1])
    learner = None
    if IS_LEARNER:
        import atoll.jax

        learner, params = atoll.jax.join(params)
    state = OPTIMIZER.init(params)
    gate = Gate(lambda: jax.block_until_ready(params))
    for rows in batches:
        params, state, loss = train_step(params, state, rows)
        if learner is not None:
            params = learner.step(params, tokens=size.rows * LENGTH, loss=loss, decay=0)
        gate.after_step()


if __name__ == "__main__":
    main(sys.argv[1])
