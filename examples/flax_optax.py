"""A Flax model trained with Optax, on a toy regression task. Needs `pip install ".[jax]" flax optax`.

atoll run --run runs/flax --learners 2 examples/flax_optax.py
"""

from functools import partial

import flax.linen as nn
import jax
import numpy as np
import optax

import atoll.jax

model = nn.Sequential([nn.Dense(256), nn.gelu, nn.Dense(256), nn.gelu, nn.Dense(1)])


def make_batch(random):
    inputs = random.standard_normal((1024, 8), dtype=np.float32)
    return inputs, np.sin(2 * inputs).sum(axis=1, keepdims=True)


def loss_of(params, inputs, targets):
    return optax.squared_error(model.apply(params, inputs), targets).mean()


@partial(jax.jit, donate_argnums=(0, 1))
def train_step(params, state, learning_rate, beta2, inputs, targets):
    loss, gradients = jax.value_and_grad(loss_of)(params, inputs, targets)
    directions, state = optax.scale_by_adam(b2=beta2).update(gradients, state)
    return jax.tree.map(lambda p, d: p - learning_rate * d, params, directions), state, loss


held_out = make_batch(np.random.default_rng(0))
learner, params = atoll.jax.join(model.init(jax.random.key(0), held_out[0]), steps=1000)
state = optax.scale_by_adam().init(params)
random = np.random.default_rng(learner.data_seed)
while learner.running:
    inputs, targets = make_batch(random)
    # The schedule follows the run, not this learner's steps. The translation is neutral without a recipe's batch.
    learning_rate = 5e-3 * (1 - learner.progress) * learner.lr_factor * learner.translation.lr_factor
    params, state, loss = train_step(params, state, learning_rate, learner.translation.beta2(0.999), inputs, targets)
    params = learner.step(params, tokens=len(inputs), loss=loss, decay=0)
print(f"held-out loss {loss_of(params, *held_out):.4f}")
