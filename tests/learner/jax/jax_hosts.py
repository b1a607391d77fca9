"""One of two processes of a JAX learner, each with two CPU devices: jax_hosts.py PROCESS PORT MODEL_FILE."""

from __future__ import annotations

import sys
from pathlib import Path

import jax
import numpy as np

import atoll.jax
from atoll.testing.waiting import wait_for

jax.config.update("jax_num_cpu_devices", 2)
jax.distributed.initialize(f"127.0.0.1:{sys.argv[2]}", 2, int(sys.argv[1]))
compilations: list[str] = []
jax.monitoring.register_event_duration_secs_listener(lambda name, *_, **__: compilations.append(name))
MESH = jax.make_mesh((2, 2), ("hosts", "devices"), (jax.sharding.AxisType.Auto,) * 2)
STACKS = {"layers": 1}
SPLITS = {"layers": ("hosts", None, "devices"), "across": ("devices",), "within": (None, "hosts"), "everywhere": ()}


def sharded(values: np.ndarray, *axes: object) -> jax.Array:
    return jax.make_array_from_callback(values.shape, jax.NamedSharding(MESH, jax.P(*axes)), values.__getitem__)


def train_step(params: dict, targets: dict) -> tuple[dict, jax.Array]:
    new = jax.tree.map(lambda each, target: 0.9 * each + 0.1 * target, params, targets)
    return new, ((new["layers"] - targets["layers"]) ** 2).mean()


random = np.random.default_rng(0)
goals = {name: random.random((100, 6, 320) if name in STACKS else (8, 4), np.float32) for name in SPLITS}
targets = {name: sharded(goal, *SPLITS[name]) for name, goal in goals.items()}
step = jax.jit(train_step, donate_argnums=0)
params, _ = step({name: sharded(0 * goal, *SPLITS[name]) for name, goal in goals.items()}, targets)
learner, params = atoll.jax.join(params, stack_axes=STACKS)
compilations.clear()
while learner.running:
    params, loss = step(params, targets)
    params = learner.step(params, tokens=100, loss=loss)
assert not compilations, compilations
wait_for(Path(sys.argv[3]).exists, "the model file")
loaded = atoll.jax.load(targets, sys.argv[3], STACKS)
for name, array in params.items():
    for ours, theirs in zip(array.addressable_shards, loaded[name].addressable_shards, strict=True):
        assert np.array_equal(ours.data, theirs.data), name
        assert np.abs(ours.data - goals[name][ours.index]).mean() < 0.05, name
print(learner.steps)
