"""`atoll.Learner`: the object that `atoll.join` returns."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from torch import Tensor, nn

from atoll.learner.api import BaseLearner
from atoll.learner.driver import Rank
from atoll.learner.pytorch.data_order import Batch, DataOrder
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.optimizers import OptimizerState, OptimizerSteps


class Learner(BaseLearner):
    """A PyTorch learner, on any of its ranks. As a context manager, it leaves the run at the end of the block."""

    def __init__(self, local: LocalModel, rank: Rank) -> None:
        super().__init__(local.backend, rank)
        self._local = local
        self._optimizer_steps = OptimizerSteps(local.optimizers)
        self._state = OptimizerState(local.backend.model, self._optimizer_steps, self.name, self.settings.run_id)
        self._data_order = DataOrder(rank.data, seed=lambda: self.data_seed, running=lambda: self.running)
        rank.report_hooks.append(local.diagnostics.add_to)

    def step(
        self,
        tokens: int | Tensor,
        loss: float | Tensor | None = None,
        skipped: bool = False,
        metrics: dict[str, float | Tensor] | None = None,
    ) -> bool:
        """Exchange work with the run. Call this after each batch, on every rank.

        While the optimizer accumulates gradients, batches are summed up and count with its next step. Pass tensors as
        they are, without `.item()`: Atoll reads them in the background.

        Args:
            tokens: Number of tokens or examples in this rank's batch.
            loss: Mean loss over them.
            skipped: Whether a `GradScaler` found inf, so that the step does not count.
            metrics: Your own metrics for `atoll track`, such as `{"grad_norm": norm}`. Only rank 0 sends them.

        Returns:
            False when the run is over, on all ranks at the same step.

        Raises:
            ConfigError: An argument is invalid.
            DivergedError: The loss is not finite.
            SystemExit: With status 143 after SIGTERM, once the remaining work is uploaded.
        """
        self._local.diagnostics.after_batch()
        if not self._optimizer_steps.ends_step(skipped=skipped):
            self.accumulate(tokens, loss, metrics)
            return True
        self._local.diagnostics.after_optimizer_step(self.steps)
        return self.exchange(tokens, loss, skipped, metrics)

    def batches(self, loader: Iterable[Batch], *, shared: bool = True) -> Iterator[Batch]:
        """Yield batches of the loader until the run is over.

        The learners of a run share the rows of a `DataLoader`: each row is read once per epoch, by one of them. All
        must have the same data set. Streams, loaders with a custom sampler, and a second loader at the same time are
        not shared: each learner reads all of their data, in its own order if they shuffle.

        Args:
            loader: A `DataLoader`, or anything else that yields batches.
            shared: Set this to False if each learner has its own data. Before the first step, this has the same
                effect as `shared=False` in `atoll.join`.
        """
        return self._data_order.batches(loader, shared=shared)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the optimizers given to `atoll.join`. Call on all ranks."""
        return self._state.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`. Call on all ranks. Warns if it comes from another learner or run."""
        self._state.load_state_dict(state)

    def close(self, error: BaseException | None = None) -> None:
        """Leave before the run is over, which ends all ranks. Unmerged work is lost, and a warning says how much.

        Args:
            error: The exception that ended the training loop, if one did. Its type goes on the run's tape.
        """
        self._local.diagnostics.close()
        super().close(error)

    def shares_parameters(self, model: nn.Module) -> bool:
        """Return whether this learner trains a parameter that `model` has too."""
        trained = {id(parameter) for parameter in self._local.backend.model.parameters() if parameter.requires_grad}
        return any(id(parameter) in trained for parameter in model.parameters())
