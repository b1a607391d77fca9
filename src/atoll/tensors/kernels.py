"""Calls the passes over a fragment's bytes, which kernels.c implements (docs/internals/numerics.md).

A payload is a numpy array over its bytes, whose dtype says what it is: uint16 holds bf16, float32 is fp32. The library
is compiled when Atoll is installed. It is loaded with ctypes, which releases the interpreter lock while it works.
"""

import ctypes
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import shake_128
from importlib.util import find_spec
from typing import Any, NamedTuple

import numpy as np

from atoll.tensors.sketches import SKETCH_VALUES

type Payload = np.ndarray
"""uint16 (bf16) or float32, 1-D, contiguous."""
LIBRARY = "atoll.tensors._kernels"
BLOCK_VALUES = 65_536
SCRATCH_VALUES = 262_144
"""Size of a temporary copy that stays in a core's cache."""
GROUP_LEVELS = 64
"""`pack` takes a multiple of this many levels."""
SIGNS = np.where(np.frombuffer(shake_128(b"atoll").digest(1024), dtype=np.uint8) & 1, 1, -1).astype(np.float32)
"""A fixed random sign for each row that `sketch` adds up."""
_POINTER = ctypes.c_void_p
_INT = ctypes.c_int
_LONG = ctypes.c_int64
_DOUBLE = ctypes.c_double
_FLOAT = ctypes.c_float
_SIGNATURES: dict[str, tuple[list[Any], Any]] = {
    "atoll_squares": ([_POINTER, _INT, _LONG, _POINTER], _INT),
    "atoll_directions": ([_INT, _POINTER, _POINTER, _INT, _LONG, _POINTER], _INT),
    "atoll_delta": ([_INT, _POINTER, _POINTER, _DOUBLE, _INT, _LONG, _POINTER], None),
    "atoll_outer": ([_POINTER, _INT, _LONG, _POINTER, _POINTER, _FLOAT, _FLOAT, *[_POINTER] * 4], _INT),
    "atoll_sketch": ([_POINTER, _INT, _LONG, _POINTER, _LONG, _POINTER], None),
    "atoll_capture": ([_POINTER, _POINTER, _INT, _LONG, _POINTER], None),
    "atoll_rebase": ([_POINTER, _POINTER, _POINTER, _POINTER, _INT, _LONG, _FLOAT], None),
    "atoll_quantize": ([_POINTER, _POINTER, _LONG, _DOUBLE, _POINTER, _POINTER], _INT),
    "atoll_dequantize": ([_POINTER, _POINTER, _POINTER, _LONG, _POINTER], None),
    "atoll_pack": ([_POINTER, _LONG, _POINTER, _POINTER], _LONG),
    "atoll_unpack": ([_POINTER, _POINTER, _LONG, _LONG, _POINTER], _INT),
}


@dataclass(frozen=True, slots=True)
class OuterStepArrays:
    """Inputs and outputs of an outer step; all 1-D, of one length."""

    theta: np.ndarray
    momentum: np.ndarray
    theta_new: np.ndarray
    momentum_new: np.ndarray
    update: np.ndarray
    """The update in its wire format: uint16 (bf16) or float32."""
    lr: float
    mu: float
    """The momentum coefficient."""


class OuterStepResult(NamedTuple):
    """Statistics of an outer step."""

    finite: bool
    dot_products: np.ndarray
    """Four values for display: |Delta|^2, Delta.momentum, |momentum|^2 and |Theta' - Theta|^2."""


def _load() -> ctypes.CDLL:
    spec = find_spec(LIBRARY)
    if spec is None:
        raise ImportError(f"{LIBRARY} has not been compiled; install Atoll with `pip install .`")
    library = ctypes.CDLL(spec.origin)
    for name, (arguments, result) in _SIGNATURES.items():
        function = getattr(library, name)
        function.argtypes = arguments
        function.restype = result
    return library


_library = _load()


# ------------------------------------------------------------------------------------------------ passes


def blocks(values: int) -> int:
    """Return the number of blocks that this many values need."""
    return (values + BLOCK_VALUES - 1) // BLOCK_VALUES


def address(array: np.ndarray) -> int:
    """Return the address of the array's first value."""
    assert array.flags.c_contiguous
    return int(array.__array_interface__["data"][0])


def _addresses(arrays: Sequence[np.ndarray]) -> Any:
    """Return a C array of pointers to these arrays."""
    array_type = ctypes.c_void_p * max(len(arrays), 1)
    return array_type(*map(address, arrays))


def _is_fp32(payload: Payload) -> int:
    """Return the C kernels' format flag: 1 for fp32, 0 for bf16."""
    assert payload.dtype in (np.uint16, np.float32)
    return int(payload.dtype == np.float32)


def _check_allocation(result: int) -> int:
    if result < 0:
        raise MemoryError("no memory for a pass over a fragment")
    return result


def squares(payload: Payload) -> np.ndarray:
    """Return the fp64 sum of squares of each block of 65,536 values. A NaN or infinity shows in its sum."""
    sums = np.empty(blocks(len(payload)), dtype=np.float64)
    _check_allocation(_library.atoll_squares(address(payload), _is_fp32(payload), len(payload), address(sums)))
    return sums


def directions(sent: Sequence[Payload], coefficients: Sequence[float]) -> np.ndarray:
    """Return `squares` of the contributions' weighted sum, without storing that sum. The merge needs its norm."""
    if tuple(coefficients) == (1.0,):  # A single contribution needs no sum.
        return squares(sent[0])
    size = len(sent[0])
    sums = np.empty(blocks(size), dtype=np.float64)
    factors = np.array(coefficients, dtype=np.float64)
    is_fp32 = _is_fp32(sent[0])
    _check_allocation(
        _library.atoll_directions(len(sent), _addresses(sent), address(factors), is_fp32, size, address(sums))
    )
    return sums


def delta(sent: Sequence[Payload], coefficients: Sequence[float], scale: float, out: np.ndarray) -> None:
    """Write the merged delta, scale * sum_l c_l * -sent_l, to `out` in fp32. Without coefficients, it is zero."""
    if not coefficients:
        out[:] = 0.0
    else:
        factors = np.array(coefficients, dtype=np.float64)
        _library.atoll_delta(
            len(sent), _addresses(sent), address(factors), scale, _is_fp32(sent[0]), len(out), address(out)
        )


def outer(merged: np.ndarray, state: OuterStepArrays) -> OuterStepResult:
    """Take the outer step with a merged delta (fp32), and write the results and the encoded update to `state`."""
    products = np.empty(4, dtype=np.float64)
    is_not_finite = _library.atoll_outer(
        address(merged),
        _is_fp32(state.update),
        len(merged),
        address(state.theta),
        address(state.momentum),
        state.lr,
        state.mu,
        address(state.theta_new),
        address(state.momentum_new),
        address(state.update),
        address(products),
    )
    return OuterStepResult(not is_not_finite, products)


def sketch(payload: Payload) -> np.ndarray:
    """Return a random projection (sketches.py) as fp32 [SKETCH_VALUES]. The payload may be one range at most."""
    sums = np.zeros(SKETCH_VALUES, dtype=np.float32)
    assert len(payload) <= len(SIGNS) * len(sums)
    _library.atoll_sketch(address(payload), _is_fp32(payload), len(payload), address(SIGNS), len(sums), address(sums))
    return sums


def capture(theta: np.ndarray, anchor: Payload, sent: Payload) -> None:
    """Write a contribution, the fp32 weights `theta` minus `anchor`, to `sent` in its payload format."""
    _library.atoll_capture(address(theta), address(anchor), _is_fp32(sent), len(theta), address(sent))


def rebase(
    theta: np.ndarray,
    anchor: Payload,
    update: Payload,
    sent: Payload | None,
    keep: float = 1.0,
    *,
    store_anchor: bool = True,
) -> None:
    """Apply an update in place, and keep the learner's unmerged work on top of it (R7).

        theta  = update + ((theta - anchor) - sent) * keep
        anchor = update

    `sent` is the learner's contribution if the update contains it, and None otherwise. Without `store_anchor`, the
    anchor is only read, so that other processes can share it.
    """
    if not store_anchor:
        for start in range(0, len(theta), SCRATCH_VALUES):
            span = slice(start, start + SCRATCH_VALUES)
            rebase(theta[span], anchor[span].copy(), update[span], None if sent is None else sent[span], keep)
        return
    sent_address = None if sent is None else address(sent)
    _library.atoll_rebase(
        address(theta), address(anchor), address(update), sent_address, _is_fp32(update), len(theta), keep
    )


def quantize(values: Payload, base: Payload | None, spacing: float, levels: np.ndarray) -> np.ndarray:
    """Round values - base (bf16 [n]) to a grid. Write the `levels` (int8 [n]), and return a scale per block (fp32).

    `spacing` is in units of the block's root mean square. A block with a value that is too large gets the scale NaN.
    """
    assert len(levels) == len(values)
    scales = np.empty(blocks(len(values)), dtype=np.float32)
    base_address = None if base is None else address(base)
    _check_allocation(
        _library.atoll_quantize(address(values), base_address, len(values), spacing, address(levels), address(scales))
    )
    return scales


def dequantize(levels: np.ndarray, scales: np.ndarray, base: Payload | None, values: Payload) -> None:
    """Write base + levels * scales to `values` in bf16."""
    assert (len(levels), len(scales)) == (len(values), blocks(len(values)))
    base_address = None if base is None else address(base)
    _library.atoll_dequantize(address(levels), address(scales), base_address, len(values), address(values))


def pack(levels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Pack two levels into each byte. Return these symbols (uint8) and the overflow (int8).

    A symbol has four bits: a level from -7 to 7, or "other". For each "other", the overflow has a byte with its level.
    The Huffman code that follows spends its time per byte, and at least one bit on each.
    """
    assert len(levels) % GROUP_LEVELS == 0
    symbols = np.empty(len(levels) // 2, dtype=np.uint8)
    overflow = np.empty(len(levels), dtype=np.int8)
    overflow_count = _library.atoll_pack(address(levels), len(levels), address(symbols), address(overflow))
    return symbols, overflow[:overflow_count]


def unpack(symbols: np.ndarray, overflow: np.ndarray) -> np.ndarray | None:
    """Invert `pack`. Return None if the length of `overflow` does not match the symbols."""
    levels = np.empty(2 * len(symbols), dtype=np.int8)
    assert len(levels) % GROUP_LEVELS == 0
    matches = _library.atoll_unpack(address(symbols), address(overflow), len(overflow), len(levels), address(levels))
    return levels if matches else None
