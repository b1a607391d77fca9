"""The PyTorch learner of `ATOLL_JOIN=off`. It never touches the model, the optimizers or the schedulers."""

import contextlib
import math
from collections.abc import Generator, Iterable
from dataclasses import replace
from typing import Any

import msgspec
from torch import Tensor

from atoll.learner.arguments import JoinArguments
from atoll.learner.data.plain import SoloData
from atoll.learner.data.sampler import Sampler
from atoll.learner.data.streams import batch_count, no_batches
from atoll.learner.pytorch.base import TorchLearner
from atoll.learner.pytorch.data.batches import Batches, check_is_training, pass_without_step
from atoll.learner.pytorch.data.replay import samplers_of
from atoll.learner.pytorch.data.samplers import counts_own_rank_only, divided_among_ranks
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.parallel.collectives import Group
from atoll.learner.ranks.union import Holding, data_ranks_of
from atoll.learner.solo import SoloRank

SIZE_BYTES = 8


class SoloLearner(TorchLearner):
    """Has the methods of `atoll.Learner`, with the meaning that they have in a plain script."""

    lr_factor = 1.0

    def __init__(self, local: LocalModel, arguments: JoinArguments, group: Group | None) -> None:
        all_gather = (lambda data: [data]) if group is None else group.all_gather
        self._solo = SoloRank(arguments, _place_in_data(local.holding, group), all_gather)
        super().__init__(local, self._solo, arguments)
        self._finish_if_complete()

    def step(
        self,
        tokens: int | Tensor | None = None,
        loss: float | Tensor | None = None,
        skipped: bool = False,
        metrics: dict[str, float | Tensor] | None = None,
    ) -> bool:
        if not self._optimizer_steps.ends_step(skipped=skipped):
            self.accumulate(tokens, loss, metrics)
            return True
        return self.exchange(tokens, loss, skipped, metrics)

    def batches[Batch](self, loader: Iterable[Batch], *, accumulation: int = 1, **_: Any) -> Batches[Batch]:
        """Yield one pass over the loader or, in a script without epochs, pass after pass until its end."""
        return Batches(self._training_batches(loader, accumulation), loader)

    def _training_batches[Batch](self, loader: Iterable[Batch], accumulation: int) -> Generator[Batch]:
        unstepped_batches = 0
        with contextlib.closing(self._passes(loader)) as batches:
            for batch in batches:
                step_calls = self._optimizer_steps.batches
                yield batch
                unstepped_batches = unstepped_batches + 1 if self._optimizer_steps.batches == step_calls else 0
                micro_batches = max(accumulation, self._solo.status.accumulation)
                check_is_training(unstepped_batches, self._pass_length(loader), micro_batches)

    def _passes[Batch](self, loader: Iterable[Batch]) -> Generator[Batch]:
        setup = self._solo.data.setup
        with divided_among_ranks(loader, setup.rank, setup.ranks):
            while self.running:
                yield from self._one_pass(loader)
                if self._by_epoch:
                    return

    def _one_pass[Batch](self, loader: Iterable[Batch]) -> Generator[Batch]:
        epoch = self.epoch
        step_calls_before = self._optimizer_steps.batches
        length = self._pass_length(loader)
        parts: list[Any] = [*samplers_of(loader), getattr(loader, "dataset", None)]
        for part in parts:
            if hasattr(part, "set_epoch"):
                part.set_epoch(epoch)
        count = 0
        for count, batch in enumerate(loader, 1):
            self._solo.data.report_batch(1 / length if length else 0.0)
            yield batch
            if not self.running:
                return
            if count == length and _is_endless(loader):
                break
        if not count:
            raise no_batches(loader)
        if self._optimizer_steps.batches == step_calls_before and self._by_epoch:
            raise pass_without_step(count)
        self._solo.complete_epoch(epoch)
        self._finish_if_complete()

    def _pass_length(self, loader: Iterable[object]) -> int:
        """Return this rank's batches in one pass. The length of `atoll.Sampler` counts the rows of all ranks."""
        ranks = self._solo.data.setup.ranks if _is_endless(loader) and not counts_own_rank_only(loader) else 1
        return math.ceil(batch_count(loader) / ranks)

    def _finish_if_complete(self) -> None:
        end = self._solo.end()
        if end is not None:
            self._finish(end)

    def follow(self, scheduler: Any, total: int | None = None) -> None:
        """Do nothing, because the script's own calls move its scheduler."""


def _is_endless(loader: Iterable[object]) -> bool:
    return any(isinstance(sampler, Sampler) for sampler in samplers_of(loader))


def _place_in_data(holding: Holding, group: Group | None) -> SoloData:
    """Return this rank's position among those with different batches, as a run would infer it."""
    if group is None:
        return SoloData(rank=0, ranks=1)
    own = msgspec.msgpack.encode(replace(holding, blocks=()))
    sizes = [int.from_bytes(size) for size in group.all_gather(len(own).to_bytes(SIZE_BYTES))]
    padded = group.all_gather(own.ljust(max(sizes)))
    holdings = [msgspec.msgpack.decode(data[:size], type=Holding) for data, size in zip(padded, sizes, strict=True)]
    data_ranks = data_ranks_of(holdings)
    return SoloData(rank=data_ranks[group.rank], ranks=max(data_ranks) + 1)
