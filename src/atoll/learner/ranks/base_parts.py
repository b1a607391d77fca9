"""Adds up the ranks' parts of a frozen base model to its signatures, so that sharding needs no collective."""

import math
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum, auto
from typing import NamedTuple

from atoll.errors import ConfigError
from atoll.protocol.base_model import WAIVER, Signature, Signatures, sampled_names

NORM_MIN = 1e-4
"""fp16 rounds far smaller values coarsely, so they must not be scaled up."""


class Storage(Enum):
    """How a rank stores a frozen parameter."""

    PLAIN = auto()
    QUANTIZED = auto()
    UNREADABLE = auto()


class BasePart(NamedTuple):
    """The sampled values in one block of a frozen parameter."""

    name: str
    storage: Storage
    starts: tuple[int, ...] = ()
    """The block's position in the whole tensor, which its replicas share."""
    alternating_sum: float = 0.0
    square_sum: float = 0.0


def signatures_of(parts: Iterable[BasePart]) -> Signatures:
    """Return the signatures of a site. Raises ConfigError if it has frozen parameters, but none can be read."""
    blocks: dict[str, dict[tuple[int, ...], BasePart]] = defaultdict(dict)
    unreadable = set()
    for part in parts:
        blocks[part.name].setdefault(part.starts, part)
        if part.storage is Storage.UNREADABLE:
            unreadable.add(part.name)
    names = sampled_names(blocks.keys() - unreadable)
    if unreadable and not names:
        raise ConfigError(
            f"no frozen parameter can be compared with the other sites', because those like {min(unreadable)!r} are "
            f"offloaded or in an unknown format; make sure that all sites load the same ones, and {WAIVER}"
        )
    return tuple(_signature(name, list(blocks[name].values())) for name in names)


def _signature(name: str, parts: list[BasePart]) -> Signature:
    norm = math.sqrt(sum(part.square_sum for part in parts))
    value = sum(part.alternating_sum for part in parts) / max(norm, NORM_MIN)
    is_quantized = any(part.storage is Storage.QUANTIZED for part in parts)
    return Signature(name, round(value, 4), is_quantized)
