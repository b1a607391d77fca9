"""Checks that updates of a scanned model need no second copy of it. A script, like jax_checks.py."""

from unittest import mock

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from atoll.learner.jax import api
from atoll.learner.jax.backend import JaxBackend
from atoll.tensors.layout import make_layout

jax.config.update("jax_num_cpu_devices", 2)
VALUES = np.arange(12 * 100 * 320, dtype=np.float32).reshape(12, 100, 320)


def addresses_of(array: jax.Array) -> list[int]:
    return [shard.data.unsafe_buffer_pointer() for shard in array.addressable_shards]


def write_all(backend: JaxBackend) -> None:
    for fragment in make_layout(backend.specs(), 3).fragments:
        backend.write(fragment, np.concatenate([VALUES[spec.rows].ravel() for spec in fragment.tensors]), keep=0.5)


def check_in_place(sharding: NamedSharding | None) -> None:
    array = jax.device_put(np.ones_like(VALUES), sharding) * 2
    addresses = addresses_of(array)
    backend = JaxBackend([array], donate=True)
    write_all(backend)
    [updated] = backend.release()
    assert addresses_of(updated) == addresses
    assert np.array_equal(jax.jit(lambda params: params - 1, donate_argnums=0)(updated), VALUES)


def check_tied_leaves() -> None:
    array = jax.numpy.zeros(VALUES.shape)
    backend = JaxBackend([array, array], donate=True)
    write_all(backend)
    assert all(np.array_equal(leaf, VALUES) for leaf in backend.release())


def check_join() -> None:
    """The argument of `join` reaches the backend."""
    array = jax.numpy.ones(VALUES.shape) * 2
    addresses = addresses_of(array)
    with mock.patch.object(api, "_start", lambda backend, _: write_all(backend)), mock.patch.object(api, "Learner"):
        _, [updated] = api.join([array], donate=True)
    assert addresses_of(updated) == addresses


if __name__ == "__main__":
    check_in_place(None)
    for axes in ((), ("x",), (None, "x")):
        check_in_place(NamedSharding(Mesh(jax.devices(), "x"), PartitionSpec(*axes)))
    check_tied_leaves()
    check_join()
