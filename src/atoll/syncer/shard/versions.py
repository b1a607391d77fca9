"""The versions of a fragment in memory. None of them ever changes, so downloads and checkpoints need no locks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from atoll.storage.checkpoints.files import Tensors
from atoll.tensors.bits import CHAIN_MAX
from atoll.tensors.hashing import identity


class Difference(NamedTuple):
    """The quantized difference that turns one published version into the next."""

    base: str
    """Hash of the older one."""
    code: memoryview


@dataclass(frozen=True, slots=True)
class Update:
    """A version of a fragment, encoded for downloads."""

    data: memoryview
    hash: str
    digests: bytes
    """Digests of its ranges, one after the other."""
    chain: tuple[Difference, ...] = ()
    """The differences that led to it, oldest first. They are not kept over a restart."""

    def tensors(self, *, full: bool = False) -> Tensors:
        """Return what a checkpoint stores if it has nothing but the published values."""
        return Tensors(update=np.frombuffer(self.data, dtype=np.uint8))

    def chain_with(self, code: memoryview) -> tuple[Difference, ...]:
        """Return the next version's chain, without its oldest differences if it would be as large as the fragment."""
        chain = (*self.chain, Difference(self.hash, code))[-CHAIN_MAX:]
        while sum(len(each.code) for each in chain) >= len(self.data):
            chain = chain[1:]
        return chain


NOTHING = Update(memoryview(b""), identity([]), b"")
"""Update of a fragment that is stored on other shards only."""


@dataclass(frozen=True, slots=True)
class State:
    """One version of a fragment."""

    theta: np.ndarray
    """fp32 [P], like the momentum."""
    momentum: np.ndarray
    update: Update
    derived: str = ""
    """The field that a checkpoint omits and derives from the other: theta, update, or empty if it needs both."""
    merged: bool = False
    """Whether a merge of this process has made it."""

    def tensors(self, *, full: bool) -> Tensors:
        """Return what a checkpoint must store. full: False for only the published values."""
        update = np.frombuffer(self.update.data, dtype=np.uint8)
        if not full:
            return Tensors(update=update)
        return Tensors(self.theta, self.momentum, update)._replace(**{self.derived: None} if self.derived else {})
