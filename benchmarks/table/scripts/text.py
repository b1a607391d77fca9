"""Text to train on. A merge skips work if the model learns nothing, so random tokens would flatter it."""

from collections.abc import Iterator
from pydoc_data.topics import topics

import numpy as np

from benchmarks.table.scripts.sizes import LENGTH

TEXT = np.frombuffer("".join(topics.values()).encode(), dtype=np.uint8)
ROWS = np.lib.stride_tricks.sliding_window_view(TEXT, LENGTH + 1)


def random_rows(count: int) -> Iterator[np.ndarray]:
    """Yield int64 [count, LENGTH + 1] without end. Each process draws other rows."""
    generator = np.random.default_rng()
    while True:
        yield ROWS[generator.integers(len(ROWS), size=count)].astype(np.int64)
