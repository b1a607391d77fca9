"""The settings of quantization, and their sizes on the wire."""

from typing import NamedTuple

from atoll.tensors.layout import Fragment


class Precision(NamedTuple):
    """One setting of quantization, which rounds values to evenly spaced points."""

    spacing: float
    """Distance between two points, in units of the values' root mean square. It must be below 2, or values that all
    have the same magnitude would be rounded to zero forever."""
    wire_bits: float
    """Size of a normally distributed value after entropy coding. Other distributions need less."""


PRECISIONS = {4: Precision(0.25, 4.1), 3: Precision(0.5, 3.1), 2: Precision(0.95, 2.25), 1: Precision(1.95, 1.3)}
"""The precision for each value of `bits`."""
PLAIN = 16
"""The value of `bits` that means no quantization: values travel in the run's payload format."""
BITS = (PLAIN, *PRECISIONS)
UPDATE_BITS_MIN = 2
"""Updates need more bits than uploads, because the rounding errors of uploads partly cancel in the merge."""
UPDATE_BITS_HARMLESS = 4
"""Fewest bits of an update that do not measurably raise the loss."""
QUANTIZED_VALUES_MIN = 1024
"""Smaller tensors, such as biases and gains, are never quantized."""
CHAIN_MAX = 7
"""Most versions by which a learner can catch up with quantized differences. Beyond that, downloading the whole fragment
is no more expensive."""


def wire_bytes(fragment: Fragment, payload: str, bits: int) -> int:
    """Return the expected size of a fragment's contribution or update."""
    if bits == PLAIN:
        return fragment.payload_bytes(payload)
    sizes = (tensor.size for tensor in fragment.parameters.tensors)
    quantized_values = sum(size for size in sizes if size >= QUANTIZED_VALUES_MIN)
    saved_bits = quantized_values * (PLAIN - PRECISIONS[bits].wire_bits)
    return fragment.payload_bytes(payload) - int(saved_bits / 8)
