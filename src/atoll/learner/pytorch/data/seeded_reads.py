"""Reads a row with a given seed, so that its random augmentation is the same at all sites."""

import contextlib
import itertools
import random
from collections.abc import Iterator, Mapping
from functools import partial
from types import ModuleType
from typing import Any

import numpy as np
import torch

from atoll.learner.pytorch.data.replay import global_seed

GENERATORS = (random.Random, np.random.RandomState, np.random.Generator, torch.Generator)
DEPTH_MAX = 6
"""Levels of attributes that are searched for generators. A subset of a data set with a list of transforms has five."""
CHILDREN_MAX = 64
"""Items of a container that are searched. Longer ones hold data."""
OBJECTS_MAX = 4096


def generators_in(dataset: Any) -> list[Any]:
    """Return the random generators among the attributes of a data set and its transforms."""
    found = {id(dataset): dataset}
    level = [dataset]
    for _ in range(DEPTH_MAX):
        children = (child for parent in level for child in _children(parent) if id(child) not in found)
        new = {id(child): child for child in itertools.islice(children, OBJECTS_MAX)}
        found |= new
        level = list(new.values())
    return [part for part in found.values() if type(part) in GENERATORS]


def _children(parent: Any) -> list[Any]:
    if isinstance(parent, type | ModuleType):
        return []
    if type(parent) in (list, tuple, dict):
        items = parent.values() if isinstance(parent, dict) else parent
        return list(items) if len(items) <= CHILDREN_MAX else []
    attributes = getattr(parent, "__dict__", None)
    return list(attributes.values()) if isinstance(attributes, Mapping) else []


@contextlib.contextmanager
def all_seeded(generators: list[Any], seed: int) -> Iterator[None]:
    """Seed the global generators and these, for the duration of a block."""
    with global_seed(seed), contextlib.ExitStack() as undo:
        for generator in generators:
            _seed(generator, seed, undo)
        yield


def _seed(generator: Any, seed: int, undo: contextlib.ExitStack) -> None:
    match generator:
        case random.Random():
            undo.callback(generator.setstate, generator.getstate())
            generator.seed(seed)
        case np.random.RandomState():
            undo.callback(generator.set_state, generator.get_state(legacy=False))
            generator.seed(seed)
        case np.random.Generator():
            bits = generator.bit_generator
            undo.callback(partial(setattr, bits, "state"), bits.state)
            bits.state = type(bits)(seed).state
        case torch.Generator():
            undo.callback(generator.set_state, generator.get_state())
            generator.manual_seed(seed)
