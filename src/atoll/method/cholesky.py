"""Solves a positive definite system in fp32, tile by tile.

NumPy's `linalg` computes in fp64 and cannot reuse a factorization, and SciPy's wrappers hold the GIL. So LAPACK only
inverts small blocks on the diagonal. Nearly all other work is `matmul`, which runs in fp32 and releases the GIL.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import numpy as np

TILE_ROWS = 256
LAPACK_ROWS_MAX = 32
JOB_ROWS = 512
"""Rows below a diagonal tile that a thread eliminates at once."""

type MapJobs = Callable[[Callable[[Any], Any], Sequence[Any]], list[Any]]
"""Applies a function to all items, possibly in several threads, and returns the results in order."""


def map_serially(work: Callable[[Any], Any], items: Sequence[Any]) -> list[Any]:
    return [work(item) for item in items]


def tiles(stop: int, tile_size: int, start: int = 0) -> list[slice]:
    """Cut an axis into tiles. The last one may be shorter."""
    return [slice(first, min(first + tile_size, stop)) for first in range(start, stop, tile_size)]


class Cholesky:
    """The block Cholesky factorization A = L D L^T. D is block diagonal, and L has identities on its diagonal.

    Args:
        matrix: A as fp32 [rows, rows]. Only its lower triangle counts, and it is overwritten.
        map_jobs: Runs all the work except for that on the diagonal.

    Raises:
        np.linalg.LinAlgError: The matrix is not positive definite.
    """

    def __init__(self, matrix: np.ndarray, map_jobs: MapJobs = map_serially) -> None:
        self._tiles = tiles(len(matrix), TILE_ROWS)
        self._factors = matrix
        """Holds -L below the diagonal tiles, D^-1 in them, and D L^T above them."""
        for tile in self._tiles:
            inverse = _inverse(self._schur_complement(tile, tile))
            matrix[tile, tile] = inverse
            rows_below = tiles(len(matrix), JOB_ROWS, start=tile.stop)
            map_jobs(partial(self._eliminate, tile, inverse), rows_below)

    def _schur_complement(self, rows: slice, columns: slice) -> np.ndarray:
        """Return what is left of a part of A, once all earlier columns are eliminated."""
        earlier = slice(0, columns.start)
        complement: np.ndarray = self._factors[rows, earlier] @ self._factors[earlier, columns]
        complement += self._factors[rows, columns]
        return complement

    def _eliminate(self, tile: slice, inverse: np.ndarray, rows: slice) -> None:
        """Compute some rows of L below a tile. Its inverse is in fp64, because later tiles would amplify errors."""
        complement = self._schur_complement(rows, tile)
        self._factors[tile, rows] = complement.T
        self._factors[rows, tile] = complement @ -inverse

    def solve(self, columns: np.ndarray) -> None:
        """Replace fp32 columns [rows, any] with A^-1 @ columns. Several threads may call this at once."""
        for tile in self._tiles[1:]:
            earlier = slice(0, tile.start)
            columns[tile] += _product(self._factors[tile, earlier], columns[earlier])
        for tile in reversed(self._tiles):
            from_here = slice(tile.start, None)
            columns[tile] = _product(self._factors[from_here, tile].T, columns[from_here])


def _inverse(tile: np.ndarray) -> np.ndarray:
    root_inverse = _root_inverse(tile.astype(np.float64))
    return cast(np.ndarray, root_inverse.T @ root_inverse)


def _root_inverse(matrix: np.ndarray) -> np.ndarray:
    """Return L^-1, where L L^T is a matrix with this lower triangle. `inv` alone would not use L's zeros."""
    if len(matrix) <= LAPACK_ROWS_MAX:
        return np.linalg.inv(np.linalg.cholesky(matrix))
    half = len(matrix) // 2
    upper = _root_inverse(matrix[:half, :half])
    root_below = matrix[half:, :half] @ upper.T
    lower = _root_inverse(matrix[half:, half:] - root_below @ root_below.T)
    result = np.zeros_like(matrix)
    result[:half, :half] = upper
    result[half:, :half] = -lower @ (root_below @ upper)
    result[half:, half:] = lower
    return result


def _product(matrix: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Return matrix @ columns in the memory order of the columns, so that storing it needs no transposition."""
    product = np.empty_like(columns, shape=(len(matrix), columns.shape[1]))
    np.matmul(matrix, columns, out=product)
    return product
