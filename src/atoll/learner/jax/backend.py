"""The `ModelBackend` of a pytree of JAX arrays.

A new array gets everything that `jit` uses as a cache key from the one that it replaces: dtype, weak type, sharding,
and whether it is committed to its devices. Arrays are read and written shard by shard, without any collective.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from atoll.errors import ConfigError, LayoutError
from atoll.learner.backend import DeviceScalar, ModelBackend
from atoll.learner.jax.statistics import kinds_of
from atoll.learner.options import shares_buffer
from atoll.tensors.layout import PARAMETER, Fragment, RowSlice, TensorSpec


class JaxBackend(ModelBackend):
    """Holds the pytree `params` during `join` and `step`. Never changes or donates the script's arrays."""

    def __init__(self, params: Any, buffers: str | tuple[str, ...] = "average") -> None:
        paths, self._structure = jax.tree_util.tree_flatten_with_path(params)
        self._positions: dict[str, int] = {}
        self._specs: list[TensorSpec] = []
        self._leaves: list[Any] | None = None
        leaves = [leaf for _, leaf in paths]
        names = [jax.tree_util.keystr(path, simple=True, separator=".") or "params" for path, _ in paths]
        self.local_names: list[str] = []
        """Statistics that `buffers` keeps with the learner."""
        for position, (name, kind, leaf) in enumerate(zip(names, kinds_of(params, names), leaves, strict=True)):
            if kind is None or not _is_trainable(leaf):
                continue
            if kind != PARAMETER and not shares_buffer(buffers, name):
                self.local_names.append(name)
            else:
                array = leaves[position] = _concrete(name, leaf)
                self._specs.append(TensorSpec(name, array.shape, array.dtype.name, kind=kind, framework="jax"))
                self._positions[name] = position
        if not self._specs:
            raise ConfigError(
                f"params={type(params).__name__} holds no floating-point arrays; pass a pytree of parameters, such as "
                "the result of model.init(...) or nnx.state(model)"
            )
        self._devices = {device for position in self._positions.values() for device in leaves[position].devices()}
        self._params = self._structure.unflatten(leaves)

    def hold(self, params: Any) -> None:
        """Use these parameters until `release`. They are flattened only if a fragment is copied."""
        self._params, self._leaves = params, None

    def release(self) -> Any:
        """Return the parameters with all updates, and keep no reference that would pin their memory."""
        params = self._params if self._leaves is None else self._structure.unflatten(self._leaves)
        self.hold(None)
        return params

    def check(self) -> None:
        """Raise ConfigError or LayoutError if the held parameters are not like those at `join`."""
        for spec in self._specs:
            self._array(spec)

    def decay_by_name(self, decay: Any) -> dict[str, float]:
        """Spread a number, or a pytree of numbers, over the held parameters. Raises ConfigError."""
        try:
            leaves, structure = jax.tree.flatten(decay)
            if not any(values := list(map(float, leaves))):
                return {}
            counts = [len(jax.tree.leaves(part)) for part in structure.flatten_up_to(self._params)]
        except (TypeError, ValueError):
            raise ConfigError(
                f"decay={decay!r:.60} must be a number, or a pytree of numbers that matches params"
            ) from None
        if wrong := [value for value in values if not 0 <= value < 1]:
            raise ConfigError(f"decay={wrong[0]} must be at least 0 and below 1; pass learning_rate * weight_decay")
        by_leaf = np.repeat(values, counts).tolist()
        return {name: by_leaf[position] for name, position in self._positions.items()}

    def specs(self) -> tuple[TensorSpec, ...]:
        return tuple(sorted(self._specs, key=lambda spec: spec.name))

    def read(self, part: Fragment) -> np.ndarray:
        values = np.empty(part.size, dtype=np.float32)
        with jax.set_mesh(None):  # a script's mesh forbids operations on a single shard
            for spec, start, stop in part.offsets():
                for block in _blocks(self._array(spec), spec, values[start:stop]):
                    if block.shard.replica_id == 0 and block.host.size:
                        block.host[...] = jax.device_get(block.read())
        return values

    def write(self, part: Fragment, values: np.ndarray) -> None:
        with jax.set_mesh(None):
            for spec, start, stop in part.offsets():
                old = self._array(spec)
                shards = [block.written() for block in _blocks(old, spec, values[start:stop])]
                new = _assemble(old, shards) if old.committed else shards[0]
                self._flat()[self._positions[spec.name]] = new

    def scalar(self, value: Any) -> Any:
        if not isinstance(value, jax.Array) or _concrete("a loss, metric or token count", value).size != 1:
            return value
        if value.is_ready():
            return jax.device_get(value).item()
        copy = jax.device_put(value, may_alias=False)  # the next step may donate the original
        copy.copy_to_host_async()
        return DeviceScalar(copy.is_ready, lambda: jax.device_get(copy).item())

    def describe(self) -> str:
        kinds = " and ".join(sorted({device.device_kind for device in self._devices}))
        return f"JAX on {len(self._devices)} x {kinds}, plain copies"

    def _flat(self) -> list[Any]:
        if self._leaves is None:
            leaves, structure = jax.tree.flatten(self._params)
            if structure != self._structure:
                raise LayoutError(
                    f"step() got a {type(self._params).__name__} with {len(leaves)} leaves whose structure differs "
                    "from that at join; pass the same pytree of parameters"
                )
            self._leaves = leaves
        return self._leaves

    def _array(self, spec: TensorSpec) -> Any:
        array = _concrete(spec.name, self._flat()[self._positions[spec.name]])
        if array.shape != spec.whole.shape:
            raise LayoutError(
                f"parameter {spec.name!r} is {list(array.shape)}, but was {list(spec.whole.shape)} at join; pass the "
                "same pytree of parameters"
            )
        return array


class _Block(NamedTuple):
    """The rows of a fragment that one device holds."""

    shard: Any
    first_row: int
    """Their position in the shard."""
    host: np.ndarray
    """Their place in the flat fragment, as a view. May be empty."""

    def read(self) -> Any:
        data = self.shard.data
        return data if data.shape == self.host.shape else _read_rows(data, self._start, len(self.host))

    def written(self) -> Any:
        """Return the shard with these rows replaced."""
        data = self.shard.data
        if not self.host.size:
            return jax.device_put(data, may_alias=False)  # donating the new array must leave the old one intact
        with jax.default_device(self.shard.device):
            rows = self._put(self.host.astype(data.dtype))
            return rows if rows.shape == data.shape and not data.weak_type else _write_rows(data, rows, self._start)

    @property
    def _start(self) -> Any:
        return self._put(np.int32(self.first_row))

    def _put(self, values: Any) -> Any:
        return jax.device_put(values, self.shard.device if self.shard.data.committed else None)


def _blocks(array: Any, spec: TensorSpec, flat: np.ndarray) -> Iterator[_Block]:
    host = flat.reshape(spec.shape)
    for shard in array.addressable_shards:
        if not isinstance(spec, RowSlice):
            yield _Block(shard, 0, host[(*shard.index, ...)])
            continue
        start, stop, _ = shard.index[0].indices(len(array))
        rows = slice(max(0, start - spec.first_row), max(0, stop - spec.first_row))
        yield _Block(shard, max(0, spec.first_row - start), host[(rows, *shard.index[1:])])


def _replace_rows(data: Any, rows: Any, start: Any) -> Any:
    new = jax.lax.dynamic_update_slice_in_dim(data, rows, start, 0) if data.ndim else rows
    return data.at[...].set(new) if data.weak_type else new  # `at` keeps the weak type


# The first row is an argument, so each shape is compiled once, during `join`.
_read_rows = jax.jit(jax.lax.dynamic_slice_in_dim, static_argnums=2)
_write_rows = jax.jit(_replace_rows)


def _assemble(old: Any, shards: list[Any]) -> Any:
    return jax.make_array_from_single_device_arrays(old.shape, old.sharding, shards)


def _is_trainable(leaf: Any) -> bool:
    return isinstance(leaf, jax.Array | np.ndarray) and jnp.issubdtype(leaf.dtype, jnp.inexact) and leaf.size > 0


def _concrete(name: str, leaf: Any) -> Any:
    """Return a leaf as a JAX array whose values this process can read. Raises ConfigError."""
    if isinstance(leaf, jax.core.Tracer):
        raise ConfigError(f"{name} is being traced; call join and learner.step outside jax.jit")
    array = leaf if isinstance(leaf, jax.Array) else jnp.asarray(leaf)
    if array.is_deleted():
        raise ConfigError(f"{name} was donated to a jitted function; pass the array that this function returned")
    return array
