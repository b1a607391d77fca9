"""The levels of quantization, and their sizes on the wire. benchmarks/trials.md shows what 2 bits cost."""

from __future__ import annotations

from typing import NamedTuple

from atoll.tensors.layout import Fragment


class Level(NamedTuple):
    """One level, named after the integer part of its `wire_bits`."""

    spacing: float
    """Distance between two points of the grid, in units of the values' root mean square. It must be below 2, or values
    that all have the same magnitude would be rounded to zero forever."""
    wire_bits: float
    """Size of a normally distributed value after entropy coding. Other distributions need less."""


LEVELS = {4: Level(0.25, 4.1), 3: Level(0.5, 3.1), 2: Level(0.95, 2.25), 1: Level(1.95, 1.3)}
PLAIN = 16
"""The value of `bits` that means no quantization: values travel in the run's payload format."""
BITS = (PLAIN, *LEVELS)
UPDATE_BITS_MIN = 2
"""Fewest bits of an update. Its rounding errors reach every learner, while those of uploads partly cancel."""
UPDATE_BITS_HARMLESS = 4
"""The coarsest updates that cost no measurable loss."""
QUANTIZED_VALUES_MIN = 1024
"""Smaller tensors, such as biases and gains, stay as they are."""
CHAIN_MAX = 7
"""Largest number of differences in one download. More would be as large as the whole fragment."""


def wire_bytes(fragment: Fragment, payload: str, bits: int) -> int:
    """Return the expected size of a fragment's contribution or update."""
    if bits == PLAIN:
        return fragment.payload_bytes(payload)
    sizes = (tensor.size for tensor in fragment.parameters.tensors)
    quantized_values = sum(size for size in sizes if size >= QUANTIZED_VALUES_MIN)
    saved_bits = quantized_values * (PLAIN - LEVELS[bits].wire_bits)
    return fragment.payload_bytes(payload) - int(saved_bits / 8)
