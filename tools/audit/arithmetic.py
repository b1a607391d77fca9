"""The merge, the outer step and quantization, bit for bit (sections 5 to 7 and 10).

The order of the operations matters, so none of these expressions may be simplified.
"""

import math
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

BLOCK = 65_536
RANGE = 1_048_576
QUANTIZED_MIN = 1024
"""A tensor with fewer values in its range is not quantized."""
CANCELED_NORM = 2.0**-20
SPACINGS = {4: 0.25, 3: 0.5, 2: 0.95}
"""The spacing of the quantization grid, by the number of bits."""

Layout = Sequence[Sequence]
"""The name of each tensor of a fragment, its size, and whether it is an embedding."""


def plain_sum(values: Iterable[float]) -> float:
    """Add from the left. The built-in `sum` compensates its rounding."""
    total = 0.0
    for value in values:
        total = total + value
    return total


def sum_of_squares(values: Tensor) -> float:
    padding = -len(values) % BLOCK
    blocks = torch.nn.functional.pad(values.double() * values.double(), (0, padding)).view(-1, BLOCK)
    while blocks.shape[1] > 1:
        half = blocks.shape[1] // 2
        blocks = blocks[:, :half] + blocks[:, half:]
    return plain_sum(blocks[:, 0].tolist())


def norm(values: Tensor) -> float:
    return math.sqrt(sum_of_squares(values))


def weighted_sum(tensors: Sequence[Tensor], coefficients: Sequence[float]) -> Tensor:
    first, *rest = (tensor.double() * factor for tensor, factor in zip(tensors, coefficients, strict=True))
    return sum(rest, start=first)


def shares_of(weights: Sequence[float]) -> list[float]:
    total = plain_sum(weights)
    return [weight / total for weight in weights]


def effective_learners(weights: Sequence[float]) -> float:
    total = math.fsum(weights)
    return total * total / math.fsum(weight * weight for weight in weights)


def merge(
    deltas: Sequence[Tensor],
    weights: Sequence[float],
    layout: Layout,
    rule: str,
    clips: Sequence[float],
    scale: float,
    anchor: Tensor,
    decays: Sequence[Sequence[float]],
) -> tuple[Tensor, Tensor]:
    """Return the merged delta of a fragment's parameters, and the share of each value that weight decay keeps.

    The delta is not orthogonalized yet. `decays` has one share per contribution and tensor; a row may be empty.
    """
    shares = shares_of(weights)
    merged = []
    kept = []
    start = 0
    for index, (_, size, is_embedding) in enumerate(layout):
        if start == len(deltas[0]):  # The rest are buffers.
            break
        tensor = slice(start, start + size)
        start += size
        parts = [delta[tensor] for delta in deltas]
        kept_share = 1.0
        if rule == "orthogonalize":
            claims = [row[index] if row else 0.0 for row in decays]
            norm_min = 1 / math.sqrt(effective_learners(shares))
            delta, kept_share = _rda(parts, shares, clips, scale, norm_min, anchor[tensor], claims)
        elif rule == "rda" and not is_embedding:
            delta, _ = _rda(parts, shares, clips, scale, 0.0, anchor[tensor], claims=())
        else:
            factors = [share * clip for share, clip in zip(shares, clips, strict=True)]
            delta = (weighted_sum(parts, factors) * scale).float()
        merged.append(delta)
        kept.append(torch.full_like(delta, kept_share))
    return torch.cat(merged), torch.cat(kept)


def _rda(
    deltas: Sequence[Tensor],
    shares: Sequence[float],
    clips: Sequence[float],
    scale: float,
    norm_min: float,
    anchor: Tensor,
    claims: Sequence[float],
) -> tuple[Tensor, float]:
    """Average one tensor's directions and norms separately. Return the result, and the share that decay keeps."""
    norms = [norm(delta) for delta in deltas]
    clipped_norms = [length * clip for length, clip in zip(norms, clips, strict=True)]
    learners = list(zip(shares, clipped_norms, clips, strict=True))
    factors = [share / length * clip if length else 0.0 for share, length, clip in learners]
    kept = 1.0
    if any(claims):
        anchor_norm = norm(anchor)
        limits = [length / anchor_norm if anchor_norm else 0.0 for length in norms]
        decays = [min(claim, limit) for claim, limit in zip(claims, limits, strict=True)]
        mean_decay = math.fsum(share * (decay * clip) for share, decay, clip in zip(shares, decays, clips, strict=True))
        kept = max(0.0, 1 - scale * mean_decay)
        deltas = [*deltas, -anchor]
        factors = [*factors, math.fsum(factor * decay for factor, decay in zip(factors, decays, strict=True))]
    direction = weighted_sum(deltas, factors)
    mean_norm = plain_sum(share * length for share, length, _ in learners)
    direction_norm = max(norm(direction), norm_min)
    if direction_norm < CANCELED_NORM or not mean_norm:
        return torch.zeros(len(direction)), kept
    return (direction * (mean_norm / direction_norm * scale)).float(), kept


def nesterov(theta: Tensor, momentum: Tensor, delta: Tensor, lr: float, mu: float) -> tuple[Tensor, Tensor]:
    """Return the parameters and the momentum after an outer step."""
    lr_fp32, mu_fp32 = torch.tensor([lr, mu], dtype=torch.float32)
    momentum = momentum * mu_fp32 + delta
    return theta - (delta + momentum * mu_fp32) * lr_fp32, momentum


def next_shadow(shadow: Tensor, theta: Tensor, layout: Layout, parameter_count: int, bits: int) -> Tensor:
    """Return the values that learners hold after an update, before their rounding to the payload's format."""
    result = theta.clone()
    if bits == 16:
        return result
    start = 0
    for _, size, _ in layout:
        rest = size % RANGE
        quantized_size = size if rest >= QUANTIZED_MIN else size - rest
        for first in range(start, min(start + quantized_size, parameter_count), BLOCK):
            block = slice(first, min(first + BLOCK, start + size))
            result[block] = _quantize_block(shadow[block].bfloat16().float(), theta[block].bfloat16().float(), bits)
        start += size
    return result


def _quantize_block(old: Tensor, new: Tensor, bits: int) -> Tensor:
    difference = new - old
    rms = math.sqrt(sum_of_squares(difference) / len(difference))
    step = max(SPACINGS[bits] * rms, difference.abs().max().item() / 127, 2.0**-100)
    in_steps = difference * torch.tensor(1 / step)
    levels = in_steps.round().long()
    fine_levels = (in_steps * 64).round().long()
    best_fit = int(levels @ fine_levels) / (64 * int(levels @ levels) or 1)
    return old + levels.float() * torch.tensor(step * best_fit)
