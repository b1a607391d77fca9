"""A *sketch* is a short random projection of a delta. It makes comparing directions cheap.

The cosine between two sketches is close to the cosine between their deltas. The projection is linear, so each range of
a fragment is sketched separately (`kernels.sketch`), and the results are added.

Each tensor counts in the sketch of at most one fragment, because method/similarity.py can outvote only one.
"""

from collections.abc import Iterable
from hashlib import shake_128
from typing import NamedTuple

import numpy as np

from atoll.tensors.layout import Fragment, RowSlice

SKETCH_VALUES = 2039
"""Length of a sketch. It is a prime, so that the columns of a matrix spread over the whole sketch."""
SKETCH_BYTES = 4 * SKETCH_VALUES


def sketched_tensors(fragment: Fragment) -> frozenset[int]:
    """Return the indices of the tensors that a fragment's sketch covers.

    These are its whole matrices, because a slice of a huge output layer would drown them out. Without any, they are its
    first slices. Vectors count only in a fragment without matrices, because a bias may be far from its matrix.
    """
    tensors = dict(enumerate(fragment.parameters.tensors))
    matrices = {index: tensor for index, tensor in tensors.items() if len(tensor.shape) > 1}
    whole_matrices = {index: tensor for index, tensor in matrices.items() if not isinstance(tensor, RowSlice)}
    candidates = whole_matrices or matrices or tensors
    return frozenset(index for index, tensor in candidates.items() if tensor.start == 0)


def sketch_size(fragment: Fragment) -> int:
    """Return the number of independent values in a fragment's sketch; 0 if it covers no tensor."""
    covered = sum(fragment.tensors[index].size for index in sketched_tensors(fragment))
    return min(covered, SKETCH_VALUES)


def range_signs(shard: int, index: int) -> np.ndarray:
    """Return random signs for the sketch of one range. Without them, a pattern that all ranges share would dominate."""
    drawn = np.frombuffer(shake_128(b"%d %d" % (shard, index)).digest(SKETCH_VALUES), dtype=np.uint8)
    return np.where(drawn & 1, np.float32(1), np.float32(-1))


def add_sketches(parts: Iterable[np.ndarray]) -> np.ndarray:
    """Add the sketches of a delta's parts, and return the whole delta's sketch as fp32 [SKETCH_VALUES]."""
    with np.errstate(over="ignore", invalid="ignore"):
        return sum(parts, np.zeros(SKETCH_VALUES, dtype=np.float32))


class Sketch(NamedTuple):
    """The direction and the approximate norm of the sketched tensors of one delta."""

    unit: np.ndarray
    norm: float


def read_sketch(parts: Iterable[bytes]) -> Sketch | None:
    """Return a sketch that is given in parts; None if it is missing, zero or not finite."""
    whole = add_sketches(np.frombuffer(part, dtype=np.float32) for part in parts if len(part) == SKETCH_BYTES)
    wide = whole.astype(np.float64)
    norm = float(np.sqrt((wide * wide).sum()))
    return Sketch(wide / norm, norm) if 0 < norm < np.inf else None
