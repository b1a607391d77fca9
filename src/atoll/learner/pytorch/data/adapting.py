"""Helpers that the adapters of data libraries share."""

from __future__ import annotations

import copy
import os
import random
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset

GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
STREAMS = (IterableDataset, Iterator)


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


def fresh_copy(part: Any) -> Any:
    """Return a copy of a loader or a stream with its own counters, lists and generators, but with the same data.

    Streams and iterators inside it are copied too. An object that cannot be copied safely is returned as it is: a
    copy's `__del__` would close the original's files.
    """
    return _copy_stream(part, {})


def _copy_stream(part: Any, copies: dict[int, Any]) -> Any:
    """Copy one stream. `copies` has the earlier copies by their original's id, because streams may form a cycle."""
    if id(part) in copies:
        return copies[id(part)]
    if hasattr(type(part), "__del__") or (hasattr(part, "__slots__") and part.__slots__):
        return part
    try:
        duplicate = copy_with(part)
    except TypeError:  # The class is implemented in C.
        return part
    copies[id(part)] = duplicate
    vars(duplicate).update({name: _copy_state(value, copies) for name, value in vars(part).items()})
    return duplicate


def _copy_state(value: Any, copies: dict[int, Any]) -> Any:
    if isinstance(value, GENERATORS):
        return _copy_generator(value)
    if isinstance(value, STREAMS):
        return _copy_stream(value, copies)
    if type(value) is list and _begins_with_stream(value):
        return [_copy_state(stream, copies) for stream in value]
    if type(value) is dict and _begins_with_stream(value.values()):
        return {name: _copy_state(stream, copies) for name, stream in value.items()}
    return value.copy() if type(value) in (list, dict, set) else value


def _copy_generator(generator: Any) -> Any:
    has_state = not isinstance(generator, random.SystemRandom)
    return copy.deepcopy(generator) if has_state else generator


def _begins_with_stream(values: Iterable[Any]) -> bool:
    return isinstance(next(iter(values), None), STREAMS)
