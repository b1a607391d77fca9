"""The two sizes at which each program trains a transformer."""

from typing import NamedTuple


class Size(NamedTuple):
    layers: int
    width: int
    heads: int
    hidden: int
    rows: int
    """Rows per step, each of LENGTH tokens."""


LENGTH = 128
SIZES = {"small": Size(4, 128, 4, 336, rows=8), "large": Size(6, 384, 6, 1024, rows=4)}
