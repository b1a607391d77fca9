"""Runs on chips that are only sometimes free.

The paper does not say how such chips come and go. Assumed here, and fitted so that its eight figures come out in shape:
- The more are asked for, the smaller the share that is there: `HELD / (1 + SCARCE * extra)`.
- They come and go together: at random moments, `CHANGE_S` apart on average, each block (a quarter of the base) is dealt
  anew.
- At a moment at which its chips change, a data-parallel job stands still for `STALL_S`, or until the next such moment.
  Of a decoupled run only the learners stand still that come.

Of the two times only the ratio matters.
"""

from __future__ import annotations

from typing import Any

import numpy as np

Array = np.ndarray[Any, Any]
BASE_BLOCKS = 4
HELD, SCARCE = 0.6, 0.4
CHANGE_S = 60.0
STALL_S = 27.0


def relative_time(chance: np.random.Generator, extra: float, changes: int = 20_000) -> tuple[float, float]:
    """(data-parallel, decoupled): time to finish, as a share of that without extra chips.

    extra: what is asked for, as a share of the base of `BASE_BLOCKS` learners.
    """
    blocks = round(extra * BASE_BLOCKS)
    lasted_s = chance.exponential(CHANGE_S, changes)
    held = chance.random((changes, blocks)) < HELD / (1 + SCARCE * extra)
    came = held & ~np.roll(held, 1, axis=0)
    changed = (held != np.roll(held, 1, axis=0)).any(axis=1)
    working = BASE_BLOCKS + held.sum(axis=1)
    left_s = np.maximum(0.0, lasted_s - STALL_S)
    together = working @ np.where(changed, left_s, lasted_s)
    apart = working @ lasted_s - came.sum(axis=1) @ (lasted_s - left_s)
    alone = BASE_BLOCKS * lasted_s.sum()
    return float(alone / together), float(alone / apart)
