"""Finds the axis along which an array stacks layers, as those of `scan` do.

The run has that axis first. So a large tensor is cut between its layers, and each layer is orthogonalized by itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import jax

from atoll.errors import ConfigError

EXAMPLE = '{"decoder.layers.*": 1}'


def stack_axes_of(params: Any, names: Sequence[str], declared: Any) -> list[int | None]:
    """Return the axis of each leaf, or None if it is no stack. Raises ConfigError.

    names: those of all leaves, in order. declared: the script's `stack_axes`.
    """
    declared = {} if declared is None else declared
    if not isinstance(declared, Mapping) or not all(type(k) is str and type(v) is int for k, v in declared.items()):
        raise ConfigError(f"stack_axes={declared!r:.60} must map patterns of names to axes, such as {EXAMPLE}")
    nodes = jax.tree.leaves(params, is_leaf=lambda node: hasattr(type(node), "get_metadata"))
    axes = [_scan_axis(node) for node in nodes for _ in jax.tree.leaves(node)]
    shapes = [getattr(leaf, "shape", ()) for leaf in jax.tree.leaves(params)]
    for pattern, axis in declared.items():
        if not (matches := [at for at, name in enumerate(names) if fnmatchcase(name, pattern) and shapes[at]]):
            raise ConfigError(f"stack_axes names {pattern!r}, which matches no array; use names such as {names[0]!r}")
        for at in matches:
            if not 0 <= axis < len(shapes[at]):
                raise ConfigError(f"{names[at]} is {list(shapes[at])} and has no axis {axis}; correct stack_axes")
            axes[at] = axis
    return [
        min(axis, len(shape) - 1) if shape and axis is not None else None
        for axis, shape in zip(axes, shapes, strict=True)
    ]


def _scan_axis(node: Any) -> int | None:
    """MaxText notes the axis in the metadata of its variables."""
    axis = node.get_metadata().get("param_scan_axis") if hasattr(type(node), "get_metadata") else None
    return axis if isinstance(axis, int) else None
