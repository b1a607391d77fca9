"""Effects of an update on a learner's fragment: overwrite, rebase, revert.

A learner holds two versions of each fragment: theta, which it trains, and the anchor A, exactly as received. Its
displacement is r = theta - A. It sends sent = decode(encode(r)), and the syncer merges Delta = -sent. All tensors are
flat fp32 [P] (see `gather`). No function writes in place, and no result shares memory with an argument.

After most updates the same formulas run in place instead: `kernels.rebase` on a CPU, `learner/pytorch/gpu/` on a GPU.
"""

from __future__ import annotations

import torch
from torch import Tensor

KEEP = {"rebase": 1.0, "damped": 0.5}
"""Factor of the learner's own displacement in each kind of rebase. Powers of two, so the product is exact."""


def displacement(theta: Tensor, anchor: Tensor) -> Tensor:
    """r = theta - A."""
    return torch.sub(theta, anchor)


def overwrite(anchor_new: Tensor) -> Tensor:
    """theta' = A': the paper's rule. Discards training since the capture."""
    return anchor_new.detach().clone()


def rebase(theta: Tensor, anchor: Tensor, anchor_new: Tensor, sent: Tensor | None, keep: float = 1.0) -> Tensor:
    """theta' = A' + r * keep, with r = theta - A, minus `sent` if A' contains the contribution (None otherwise).

    Computed in fp32 in the order theta - A, - sent, A' + r. Rounding errors of the payload format remain in r (R20).
    """
    rest = torch.sub(theta, anchor)
    if sent is not None:
        rest = torch.sub(rest, sent)
    return torch.add(anchor_new, rest, alpha=keep)


def rebase_buffers(theta: Tensor, base: Tensor, anchor_new: Tensor) -> Tensor:
    """A' + (theta - base), clamped elementwise between A' and theta, so that statistics continue smoothly (R29).

    base: `sent` if A' contains the contribution, otherwise A. This keeps what the learner has observed since then,
    which plain A' would discard with every update. The clamp is needed because a sum of differences can make a variance
    negative, while A' and theta are both valid statistics.
    """
    moved = torch.add(anchor_new, torch.sub(theta, base))
    return torch.maximum(torch.minimum(moved, torch.maximum(anchor_new, theta)), torch.minimum(anchor_new, theta))


def revert(anchor: Tensor) -> Tensor:
    """theta' = A, r = 0: discards the work on a fragment after its contribution was refused (R25)."""
    return anchor.detach().clone()
