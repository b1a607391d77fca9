"""Reseeds the global generators of a site that draws its own batches, so that no two sessions draw the same ones.

Each new seed mixes the learner's seed with the generator's state. So ranks whose generators were equal stay equal, as
tensor parallelism needs, and all others stay different.
"""

import random
import sys
import zlib

import numpy as np


def mixed_seed(data_seed: int, state: bytes) -> int:
    """Return the next seed of a generator with this state."""
    return zlib.crc32(state, data_seed) >> 1  # Scripts add to a seed, and NumPy needs the sum to fit into 32 bits.


def python_and_numpy_states() -> tuple[bytes, bytes]:
    """Return the states of the global generators of Python and NumPy."""
    with np.printoptions(threshold=sys.maxsize):  # A script may have told NumPy to abbreviate arrays.
        return repr(random.getstate()).encode(), repr(np.random.get_state(legacy=False)).encode()


def reseed_python_and_numpy(data_seed: int) -> None:
    """Give both global generators their next seeds."""
    python_state, numpy_state = python_and_numpy_states()
    random.seed(mixed_seed(data_seed, python_state))
    np.random.seed(mixed_seed(data_seed, numpy_state))
