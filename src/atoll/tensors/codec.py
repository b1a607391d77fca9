"""Converts fragments between fp32 values and payload bytes.

A payload holds the fragment's parameters in the run's format (bf16 or fp32), followed by its buffers, which are always
fp32. It is little-endian and has no header. bf16 rounds to nearest, ties to even.
"""

import numpy as np

from atoll.tensors import kernels
from atoll.tensors.bf16 import to_fp32
from atoll.tensors.layout import Fragment
from atoll.tensors.ranges import RANGE_VALUES


def _dtype(payload: str) -> np.dtype:
    from ml_dtypes import bfloat16  # this import can take a second, and agents and syncers rarely need it

    return np.dtype(bfloat16 if payload == "bf16" else "<f4")


def split_payload(raw: np.ndarray, fragment: Fragment, payload: str) -> tuple[np.ndarray, np.ndarray]:
    """Return views of the parameters and the buffers in `raw`, uint8 [fragment.payload_bytes(payload)]."""
    assert len(raw) == fragment.payload_bytes(payload)
    cut = fragment.parameters.payload_bytes(payload)
    return raw[:cut].view(_dtype(payload)), raw[cut:].view(np.float32)


def encode_fragment(values: np.ndarray, fragment: Fragment, payload: str, out: np.ndarray | None = None) -> np.ndarray:
    """Encode fp32 [fragment.size] as uint8 [fragment.payload_bytes(payload)], into `out` if given."""
    raw = np.empty(fragment.payload_bytes(payload), dtype=np.uint8) if out is None else out
    parameters, buffers = split_payload(raw, fragment, payload)
    with np.errstate(all="ignore"):  # the receiver refuses values that are not finite
        parameters[:] = values[: len(parameters)]
        buffers[:] = values[len(parameters) :]
    return raw


def decode_fragment(data: np.ndarray | bytes | memoryview, fragment: Fragment, payload: str) -> np.ndarray:
    """Decode a payload to a new array, fp32 [fragment.size]."""
    parameters, buffers = split_payload(np.frombuffer(data, dtype=np.uint8), fragment, payload)
    return np.concatenate((parameters, buffers), dtype=np.float32)


def refill(upload: np.ndarray, spare: np.ndarray, fragment: Fragment, payload: str, *, subtract: bool) -> None:
    """Overwrite an upload buffer with the last capture of an exiting learner (R41).

    Args:
        upload: The previous contribution, uint8 [fragment.payload_bytes(payload)].
        spare: The last capture, of the same size. It includes the work in `upload`.
        fragment: The fragment of both.
        payload: The format of both.
        subtract: Whether to remove the work in `upload` from the result, so that it is not merged twice. The model's
            buffers travel as values instead of deltas, so they are never subtracted.
    """
    if not subtract:
        upload[:] = spare
        return
    # This avoids `split_payload`, whose slow import could use up the few seconds that remain after SIGTERM.
    cut = fragment.parameters.payload_bytes(payload)
    dtype = np.uint16 if payload == "bf16" else np.float32
    earlier = upload[:cut].view(dtype)
    later = spare[:cut].view(dtype)
    for start in range(0, len(earlier), RANGE_VALUES):
        span = slice(start, start + RANGE_VALUES)
        with np.errstate(all="ignore"):
            kernels.capture(theta=to_fp32(later[span]), anchor=earlier[span].copy(), sent=earlier[span])
    upload[cut:] = spare[cut:]
