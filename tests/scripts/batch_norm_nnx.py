"""Flax NNX with BatchNorm: `batch_norm_nnx.py all|parameters [FILE]` trains, or prints the accuracy of a file."""

import sys
import time

import numpy as np
import optax
from flax import nnx

import atoll.jax


def points(rows, seed):
    """Return inputs between 0 and 1, like pixels, and their classes."""
    chance = np.random.default_rng(seed)
    labels = chance.integers(8, size=rows)
    inputs = np.random.default_rng(99).normal(size=(8, 16))[labels] + chance.normal(size=(rows, 16))
    return (0.5 + 0.1 * inputs).astype("float32"), labels


@nnx.jit
def step(model, optimizer, inputs, labels):
    def loss_of(model):
        return optax.softmax_cross_entropy_with_integer_labels(model(inputs), labels).mean()

    loss, gradients = nnx.value_and_grad(loss_of)(model)
    optimizer.update(model, gradients)
    return loss


def state():
    return nnx.state(model) if sys.argv[1] == "all" else nnx.state(model, nnx.Param)


rngs = nnx.Rngs(0)
norm = nnx.BatchNorm(64, momentum=0.9, rngs=rngs)
model = nnx.Sequential(nnx.Linear(16, 64, rngs=rngs), norm, nnx.relu, nnx.Linear(64, 8, rngs=rngs))
if sys.argv[2:]:
    nnx.update(model, atoll.jax.load(state(), sys.argv[2]))
    model.eval()
    inputs, labels = points(4096, 1234)
    sys.exit(print((np.asarray(model(inputs)).argmax(1) == labels).mean()))
optimizer = nnx.Optimizer(model, optax.adamw(1e-3), wrt=nnx.Param)
learner, loaded = atoll.jax.join(state(), steps=480)
nnx.update(model, loaded)
while learner.running:
    loss = step(model, optimizer, *points(32, [learner.data_seed, learner.steps]))
    time.sleep(0.01)
    nnx.update(model, learner.step(state(), tokens=32, loss=loss))
    assert norm.var[...].min() > 0
