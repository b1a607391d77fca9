"""Reads and writes rows of one device's part of an array, without a collective and without waiting for the device.

Shapes and rows are those of the run, whose tensors have their layers first. `axis` is where the array has them.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple, TypeVar

import jax
import jax.numpy as jnp
import numpy as np

from atoll.learner.ranks.regions import Region

Item = TypeVar("Item")


def layers_first(items: tuple[Item, ...], axis: int) -> tuple[Item, ...]:
    """Reorder a shape or an index of an array for the run."""
    return (items[axis], *items[:axis], *items[axis + 1 :]) if axis else items


def region_of(shard: Any, shape: tuple[int, ...], axis: int) -> Region:
    """Return the place of a shard in the run's tensor. shape: that of its array."""
    starts = tuple(each.indices(size)[0] for each, size in zip(shard.index, shape, strict=True))
    return Region(layers_first(starts, axis), layers_first(shard.data.shape, axis))


class ShardRows(NamedTuple):
    """The rows of a fragment that one device holds."""

    device: Any
    region: Region
    """The place of the whole shard in its tensor. Replicas have the same."""
    axis: int
    first_row: int
    """Their position in the shard."""
    host: np.ndarray
    """Their place in the flat fragment, as a view."""

    def read(self, data: Any) -> Any:
        """Return a copy of these rows that is on its way to the host. The next step may donate `data`."""
        count = len(self.host) if self.host.ndim else 0
        rows = _read_rows(data, self._put(data, np.int32(self.first_row)), count, self.axis)
        rows.copy_to_host_async()
        return rows

    def written(self, data: Any, keep: float) -> Any:
        """Return a copy of the shard in which these rows are `host + keep * rows`."""
        arguments = np.array(self.host), np.float32(keep), np.int32(self.first_row)
        with jax.default_device(self.device):
            return _write_rows(data, *(self._put(data, each) for each in arguments), self.axis)

    def _put(self, data: Any, values: Any) -> Any:
        return jax.device_put(values, self.device if data.committed else None)


# The first row and `keep` are arguments, so each shape is compiled once, during `join`.
@partial(jax.jit, static_argnums=(2, 3))
def _read_rows(data: Any, start: Any, count: int, axis: int) -> Any:
    if not data.ndim:
        return jnp.copy(data)
    return jnp.moveaxis(jax.lax.dynamic_slice_in_dim(data, start, count, axis), axis, 0)


@partial(jax.jit, static_argnums=4)
def _write_rows(data: Any, rows: Any, keep: Any, start: Any, axis: int) -> Any:
    rows = jnp.moveaxis(rows, 0, axis) if axis else rows
    old = jax.lax.dynamic_slice_in_dim(data, start, rows.shape[axis], axis) if data.ndim else data
    kept = jnp.where(keep == 0, 0, keep * old.astype(jnp.result_type(old.dtype, np.float32)))  # `old` may be NaN
    rows = (rows.astype(kept.dtype) + kept).astype(data.dtype)
    new = jax.lax.dynamic_update_slice_in_dim(data, rows, start, axis) if data.ndim else rows
    return data.at[...].set(new) if data.weak_type else new  # `at` keeps the weak type


@partial(jax.jit, static_argnums=1)
def sample(data: Any, count: int) -> Any:
    """Return at most `count` evenly spaced values as fp32. The odd stride hits other columns in each row."""
    return data.reshape(-1)[:: data.size // count | 1][:count].astype(np.float32)
