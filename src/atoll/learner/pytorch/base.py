"""What a PyTorch learner does in the same way in a run (api.py) and alone (solo.py)."""

from collections.abc import Iterator
from typing import Any

from atoll.errors import ConfigError
from atoll.learner.api import BaseLearner
from atoll.learner.arguments import JoinArguments
from atoll.learner.exchange.driver import Rank
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.optim.optimizers import OptimizerState, OptimizerSteps
from atoll.method.weight_decay import NO_DECAY, StepDecay


class TorchLearner(BaseLearner):
    """A learner that watches the steps of PyTorch's optimizers."""

    def __init__(self, local: LocalModel, rank: Rank, arguments: JoinArguments) -> None:
        super().__init__(local.backend, rank, arguments)
        self._values.loss_scaling = arguments.options.loss_scaling
        self._optimizer_steps = OptimizerSteps(local.optimizers)
        self._state = OptimizerState(local.backend.model, self._optimizer_steps, self.name, self.settings)
        self._by_epoch = bool(arguments.length.epochs)
        self._untrained = local.untrained

    def exchange(
        self, tokens: Any, loss: Any = None, skipped: bool = False, metrics: Any = None, decay: StepDecay = NO_DECAY
    ) -> bool:
        if self.running:
            with self.record_errors():
                self._untrained.check()
        return super().exchange(tokens, loss, skipped, metrics, decay)

    def epochs(self) -> Iterator[int]:
        """Yield the run's current epoch, from 0, until the run is over. Loop over `batches` in each.

        A learner that joins late starts in the current epoch, and a very slow one may skip some.

        Raises:
            ConfigError: An epoch ended without a call of `step`.
        """
        self._by_epoch = True
        while self.running:
            epoch = self.epoch
            batches_before = self._optimizer_steps.batches
            yield epoch
            if self.running and self._optimizer_steps.batches == batches_before:
                raise ConfigError(f"epoch {epoch} ended without a step; call learner.step(...) after each batch")

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the optimizers given to `atoll.join`. Call on all ranks."""
        return self._state.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict`. Call on all ranks.

        A fork accepts its parent's state. That of any other run is skipped, with a warning.
        """
        self._state.load_state_dict(state)

    def leave(self) -> None:
        """End this job as planned: upload the unmerged work, and let the run wait for the next job.

        Call this on all ranks after the same step, for example before a queue's time limit.
        """
        self.hand_over()
