"""Merge rules in torch, as a reference in tests.

Shapes: delta_P is fp32 [P], P = fragment.size; a tensor of the fragment is the slice [start:stop]. L learners,
in id order.

The arithmetic (protocol R17), to the last bit. "float" is a Python float: IEEE double, round to nearest even.
All of it runs on the CPU. Nothing is fused: a product is rounded before it is added. No tensor is
ever divided.

1. Weights. total = w_0 + w_1 + ... (floats, learner order, from the left); wn_l = w_l / total.
2. Weighted sum S(c) of the deltas with float coefficients c_l: x_l = fp64(delta_l) * c_l, elementwise;
   s = x_0, then s = s + x_1, s = s + x_2, ... in learner order, all in fp64.
3. Norm N(x): x as fp64, squared elementwise in fp64 (x * x), cut into blocks of 65,536 values, the last one
   padded with zeros at its end. A block is summed by halving: for h = 32,768, 16,384, ..., 1:
   y = y[:h] + y[h:2h]. The block sums are added as floats in block order, from the left, starting at 0.0.
   N = sqrt of that, correctly rounded. A tensor's blocks start at its own first value, not at the fragment's.
4. Average, for tensors marked `embedding` and for every tensor under method "average": fp32(S(wn)).
5. RDA, for every other tensor under method "rda": n_l = N(delta_l); m = 0.0 + wn_0*n_0 + wn_1*n_1 + ...
   (floats, from the left); c_l = wn_l / n_l, or 0.0 where n_l is 0; d = S(c), fp64; n_d = N(d);
   result = fp32(d * (m / n_d)), where m / n_d is one float; all zeros where n_d < 2**-20.

Casts: fp32 to fp64 before the first operation (exact), fp64 to fp32 (nearest even) as the last one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from atoll.errors import ConfigError
from atoll.method.rules import CANCELLED_BELOW
from atoll.method.weighting import normalized
from atoll.protocol.config import check_choice
from atoll.tensors.kernels import BLOCK_VALUES
from atoll.tensors.layout import Fragment

# Work goes in bands of whole blocks: all of it is elementwise or within a block, so bands bound memory, not
# bits.
BAND_VALUES = 16 * BLOCK_VALUES


def _block_sums(band: Tensor) -> list[float]:
    """Return the sum of squares of each block of `band` [n], n <= BAND_VALUES."""
    squares = band.to(torch.float64, copy=True)
    squares.mul_(squares)
    # A short block is padded to a power of two only: the upper levels of its tree would add zeros, which is
    # exact.
    width = BLOCK_VALUES if len(squares) > BLOCK_VALUES else 1 << (len(squares) - 1).bit_length()
    whole = len(squares) // width
    sums = _halve(squares[: whole * width].view(whole, width)) if whole else []
    rest = squares[whole * width :]
    if len(rest):
        sums += _halve(torch.nn.functional.pad(rest, (0, width - len(rest))).view(1, width))
    return sums


def _halve(blocks: Tensor) -> list[float]:
    """Sum each row of `blocks` [k, 2**m] in the fixed tree order. Overwrites `blocks`."""
    half = blocks.shape[1] // 2
    while half:
        left = blocks[:, :half]
        torch.add(left, blocks[:, half : 2 * half], out=left)
        half //= 2
    sums: list[float] = blocks[:, 0].tolist()
    return sums


def fragment_norm(flat: Tensor) -> float:
    """Return the Euclidean norm of `flat` [n], fp32 or fp64 (step 3). The thread count changes no bit."""
    total = 0.0
    for start in range(0, len(flat), BAND_VALUES):
        for partial in _block_sums(flat[start : start + BAND_VALUES]):
            total = total + partial
    return math.sqrt(total)


def is_finite(flat: Tensor) -> bool:
    """Return whether all values are finite. One pass suffices, because any NaN makes both bounds NaN."""
    if not len(flat):
        return True
    lowest, highest = torch.aminmax(flat)
    return math.isfinite(float(lowest)) and math.isfinite(float(highest))


def _weighted_sum(deltas: Sequence[Tensor], coefficients: Sequence[float]) -> Tensor:
    """sum_l c_l * delta_l, fp64 [n], in learner order (step 2)."""
    out = torch.empty(len(deltas[0]), dtype=torch.float64, device="cpu")
    for start in range(0, len(out), BAND_VALUES):
        band = out[start : start + BAND_VALUES]
        torch.mul(deltas[0][start : start + BAND_VALUES].to(torch.float64), coefficients[0], out=band)
        for delta, coefficient in zip(deltas[1:], coefficients[1:], strict=True):
            scaled = delta[start : start + BAND_VALUES].to(torch.float64) * coefficient
            torch.add(band, scaled, out=band)
    return out


def average(deltas: Sequence[Tensor], shares: Sequence[float], scale: float = 1.0) -> Tensor:
    """sum_l wn_l * delta_l: fp32 [n] each, shares wn_l add up to 1; fp64 inside, fp32 [n] out (step 4)."""
    return (_weighted_sum(deltas, shares) * scale).to(torch.float32)


def rda(
    deltas: Sequence[Tensor], shares: Sequence[float], norms: Sequence[float] | None = None, scale: float = 1.0
) -> Tensor:
    """(sum_l wn_l |delta_l|) * phi(sum_l wn_l phi(delta_l)), phi(x) = x/|x|, phi(0) = 0 (step 5).

    One tensor, fp32 [n] each, fp64 inside -> fp32 [n]. Radial-directional averaging of arXiv 2604.21428.
    Deviation: directions that cancel down to rounding (norm below 2**-20) count as 0; the plain formula would
    return noise of full length. norms: the deltas' norms, if already computed.
    """
    norms = [fragment_norm(delta) for delta in deltas] if norms is None else norms
    magnitude = 0.0
    for share, norm in zip(shares, norms, strict=True):
        magnitude = magnitude + share * norm
    direction = _weighted_sum(deltas, [s / n if n else 0.0 for s, n in zip(shares, norms, strict=True)])
    length = fragment_norm(direction)
    if length < CANCELLED_BELOW:
        return torch.zeros(len(direction), dtype=torch.float32, device="cpu")
    return (direction * (magnitude / length * scale)).to(torch.float32)


def tensor_norms(flat: Tensor, fragment: Fragment) -> list[float]:
    """Return the norm of each tensor of a flat fragment [P], in order."""
    return [fragment_norm(flat[start:stop]) for _, start, stop in fragment.offsets()]


def _check_deltas(deltas: Sequence[Tensor], weights: Sequence[float], fragment: Fragment) -> None:
    if not deltas or len(deltas) != len(weights):
        raise ConfigError(f"{len(deltas)} deltas for {len(weights)} weights; give as many, at least one")
    for index, delta in enumerate(deltas):
        if delta.dtype != torch.float32 or tuple(delta.shape) != (fragment.size,):
            raise ConfigError(
                f"delta {index} is {delta.dtype}{list(delta.shape)}, must be torch.float32[{fragment.size}] "
                f"for fragment {fragment.index}"
            )


def merge_fragment(
    deltas: Sequence[Tensor],
    weights: Sequence[float],
    fragment: Fragment,
    method: str = "rda",
    norms: Sequence[Sequence[float]] | None = None,
    *,
    scale: float = 1.0,
) -> Tensor:
    """Merge a fragment's deltas, fp32 [P] each and in learner id order, with one positive weight each.

    Under "rda" tensors merge by `rda`, embedding-like ones by `average`; under "average" all by `average`.
    Finite input is the caller's duty (`is_finite`, protocol R25). norms: `tensor_norms` of each delta, where known.
    scale: factor of the result, as in `OuterRates`.
    """
    check_choice("merge", method, ("rda", "average"))
    _check_deltas(deltas, weights, fragment)
    shares = normalized(weights)
    merged = torch.empty(fragment.size, dtype=torch.float32, device="cpu")
    for index, (spec, start, stop) in enumerate(fragment.offsets()):
        parts = [delta[start:stop] for delta in deltas]
        if method == "average" or spec.embedding:
            merged[start:stop] = average(parts, shares, scale)
        else:
            delta_norms = None if norms is None else [row[index] for row in norms]
            merged[start:stop] = rda(parts, shares, delta_norms, scale)
    return merged
