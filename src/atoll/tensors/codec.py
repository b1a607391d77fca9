"""Converts fragments between fp32 values and payload bytes.

A payload holds the fragment's parameters in the run's format (bf16 or fp32), followed by its buffers, which are always
fp32. It is little-endian and has no header. bf16 rounds to nearest, ties to even.
"""

from __future__ import annotations

import numpy as np

from atoll.tensors.layout import Fragment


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
    sent, sent_buffers = split_payload(upload, fragment, payload)
    whole, buffers = split_payload(spare, fragment, payload)
    with np.errstate(all="ignore"):
        np.subtract(whole, sent, out=sent)
    sent_buffers[:] = buffers
