"""The payload formats in torch: an independent reference for the numpy codec and the C kernels.

A fragment consists of its parameters in the run's payload format, followed by its buffers, which are always fp32 (R29).

`fp32`: four bytes per value, exact. `bf16`: two bytes per value, rounded to nearest, ties to even; under rebase, the
learner keeps the rounding error (R20). Both are little-endian and have no header: size and hash are part of the
message. Both sides compute exactly the same delta as `decode(encode(x))` on the CPU (R7, R17).
"""

from __future__ import annotations

import sys
from typing import cast

import numpy as np
import torch
from torch import Tensor

from atoll.errors import ConfigError
from atoll.tensors.layout import Fragment

PAYLOADS = {"bf16": torch.bfloat16, "fp32": torch.float32}
type Bytes = Tensor | bytes | bytearray | memoryview


def _dtype(payload: str) -> torch.dtype:
    if sys.byteorder != "little":
        raise ConfigError(f"byte order {sys.byteorder!r} is not supported; payloads are little-endian")
    if payload not in PAYLOADS:
        raise ConfigError(f"payload={payload!r} is unknown; use one of {', '.join(PAYLOADS)}")
    return PAYLOADS[payload]


def payload_bytes(size: int, payload: str) -> int:
    """Return the size of `size` values in bytes."""
    width: int = _dtype(payload).itemsize
    return size * width


def encode(flat: Tensor, payload: str, out: Tensor | None = None) -> Tensor:
    """Encode fp32 [n] as uint8 [payload_bytes(n)], into `out` if given. Never shares memory with `flat`.

    Values beyond the largest bf16 (3.39e38) become infinite, and the receiver refuses them (R25).
    """
    dtype = _dtype(payload)
    if flat.dtype != torch.float32 or flat.dim() != 1:
        raise ConfigError(f"a payload needs a flat float32 tensor, not {flat.dtype}{list(flat.shape)}")
    coded = flat.detach().to("cpu", dtype).contiguous().view(torch.uint8)
    if out is None:
        return coded.clone() if dtype == torch.float32 else coded
    if out.dtype != torch.uint8 or out.shape != coded.shape:
        raise ConfigError(f"out {out.dtype}{list(out.shape)} must be torch.uint8[{len(coded)}] for {payload}")
    return out.copy_(coded)


def _byte_array(buffer: Bytes) -> np.ndarray:
    if not isinstance(buffer, Tensor):
        return np.frombuffer(buffer, dtype=np.uint8)
    if buffer.dtype != torch.uint8 or buffer.dim() != 1:
        raise ConfigError(f"a payload must be a flat uint8 tensor, not {buffer.dtype}{list(buffer.shape)}")
    return cast(np.ndarray, buffer.cpu().numpy())


def decode(buffer: Bytes, payload: str, size: int) -> Tensor:
    """Decode bytes to a new CPU tensor, fp32 [size]. The length is checked before memory is allocated."""
    dtype = _dtype(payload)
    source = _byte_array(buffer)
    expected = payload_bytes(size, payload)
    if len(source) != expected:
        raise ConfigError(f"payload of {len(source)} bytes must have {expected} for {size} values in {payload}")
    raw = torch.empty(size, dtype=dtype, device="cpu")
    raw.view(torch.uint8).numpy()[:] = source
    return raw.to(torch.float32)


def encode_fragment(flat: Tensor, fragment: Fragment, payload: str, out: Tensor | None = None) -> Tensor:
    """Encode fp32 [fragment.size] as uint8 [fragment.payload_bytes(payload)], into `out` if given."""
    trained = fragment.parameters.size
    if trained == fragment.size:
        return encode(flat, payload, out)
    target = torch.empty(fragment.payload_bytes(payload), dtype=torch.uint8, device="cpu") if out is None else out
    cut = payload_bytes(trained, payload)
    encode(flat[:trained], payload, target[:cut])
    encode(flat[trained:], "fp32", target[cut:])
    return target


def decode_fragment(buffer: Bytes, fragment: Fragment, payload: str) -> Tensor:
    """Decode bytes to a new CPU tensor, fp32 [fragment.size]."""
    trained = fragment.parameters.size
    if trained == fragment.size:
        return decode(buffer, payload, fragment.size)
    source = buffer if isinstance(buffer, Tensor) else memoryview(buffer)
    cut = payload_bytes(trained, payload)
    parts = decode(source[:cut], payload, trained), decode(source[cut:], "fp32", fragment.size - trained)
    return torch.cat(parts)
