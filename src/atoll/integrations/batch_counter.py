"""Counts the tokens and the loss of a Hugging Face model's training batches."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

IGNORED_LABEL = -100
"""Label of tokens that are no targets."""


class BatchCounter:
    """Sees each training batch through a forward hook. Never waits for the GPU, and ignores evaluations."""

    def __init__(self, model: nn.Module) -> None:
        self._input_name = getattr(model, "main_input_name", "input_ids")
        self._batches: list[tuple[int, Tensor | None, bool]] = []
        self._hook = model.register_forward_hook(self._see, with_kwargs=True)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _see(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
        if not (model.training and torch.is_grad_enabled()):
            return
        loss = output.get("loss") if isinstance(output, dict) else None
        is_share = kwargs.get("num_items_in_batch") is not None
        labels = kwargs.get("labels")
        if loss is not None and isinstance(labels, Tensor) and not labels.is_floating_point():
            loss = torch.where((labels != IGNORED_LABEL).any(), loss, 0.0)  # a mean over nothing is NaN
        self._batches.append((self._tokens(args, kwargs), None if loss is None else loss.detach(), is_share))

    def _tokens(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> int:
        """Return the number of tokens of a text, or the number of examples of anything else."""
        inputs = kwargs.get(self._input_name)
        if inputs is None:
            inputs = next((x for x in (*args, *kwargs.values()) if isinstance(x, Tensor) and x.ndim), None)
        if inputs is None:
            return 1
        return int(inputs.shape[0] if inputs.is_floating_point() else inputs.numel())

    def take(self) -> tuple[int, Tensor | None]:
        """Return the tokens and the mean loss of all batches since the last call."""
        batches, self._batches = self._batches, []
        tokens = sum(count for count, _, _ in batches)
        losses = [(loss, 1.0 if is_share else count / tokens) for count, loss, is_share in batches if loss is not None]
        if not losses:
            return tokens, None
        device = losses[0][0].device  # the replicas of nn.DataParallel each have their own
        total = sum(loss.to(device) * share for loss, share in losses)
        if batches[0][2] and torch.distributed.is_initialized():
            total = total * torch.distributed.get_world_size()  # shares of the mean over all ranks
        return tokens, total

    def remove(self) -> None:
        """Stop counting."""
        self._hook.remove()
