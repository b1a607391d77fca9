"""Helpers that the adapters of data libraries share."""

from __future__ import annotations

import copy
import os
import random
import zlib
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)


def file_label(file: Any) -> str:
    """Return a text by which an entry in a list of files sorts alike on all learners; empty if there is none."""
    if hasattr(file, "with_format"):  # This is a table in memory, from Hugging Face's `to_iterable_dataset`.
        return str(zlib.crc32(ascii(file.with_format("arrow")[:1].to_pylist()).encode()))
    return str(file) if isinstance(file, str | int | tuple | os.PathLike) else ""


def copy_with(original: Any, **changes: Any) -> Any:
    """Return a shallow copy with some attributes changed.

    This bypasses the class, because DataLoader forbids assignments, and Accelerate's loaders break `copy.copy`.
    """
    duplicate = object.__new__(type(original))
    vars(duplicate).update(vars(original), **changes)
    return duplicate


def fresh_copy(part: Any, depth: int = 4) -> Any:
    """Return a copy of a loader or a stream with its own counters, lists and generators, but with the same data.

    Streams inside it are copied too, down to `depth` levels. An object that cannot be copied safely is returned as it
    is: a copy's `__del__` would close the original's files.
    """
    if hasattr(type(part), "__del__") or (hasattr(part, "__slots__") and part.__slots__):
        return part
    try:
        state = {name: _copy_state(value, depth) for name, value in vars(part).items()}
        return copy_with(part, **state)
    except TypeError:  # The class is implemented in C.
        return part


def _copy_state(value: Any, depth: int) -> Any:
    if isinstance(value, GENERATORS):
        return copy.deepcopy(value)
    if depth and isinstance(value, IterableDataset):
        return fresh_copy(value, depth - 1)
    if type(value) is list and value and isinstance(value[0], IterableDataset):
        return [_copy_state(stream, depth) for stream in value]
    return value.copy() if type(value) in (list, dict, set) else value
