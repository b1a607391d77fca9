"""Saves and loads the part of a checkpoint that the run does not keep: the optimizer's state."""

from __future__ import annotations

import logging
from typing import Any

from torch import nn

from atoll.errors import ConfigError
from atoll.learner.pytorch.optimizer_steps import OptimizerSteps
from atoll.protocol.config import RunConfig

_log = logging.getLogger("atoll")


class OptimizerState:
    """The part of a learner that `torch.distributed.checkpoint` saves and loads.

    Each rank has its share; the names are those of the model's parameters, so another number of ranks can load it.
    The imports are below because they take most of a second, and few scripts need them.
    """

    name: str
    settings: RunConfig
    _model: nn.Module
    _optimizer_steps: OptimizerSteps

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the optimizers given to `atoll.join`. Call on all ranks."""
        from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

        with self._optimizer_steps.paused() as optimizers:
            state = get_optimizer_state_dict(self._model, optimizers)
        return {"optimizer": state, "learner": self.name, "run": self.settings.run_id}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load what `state_dict` returned. Call on all ranks, after `atoll.join`.

        Warns if it comes from another learner or run: a file that learners share, or one that was left over.
        """
        from torch.distributed.checkpoint.state_dict import set_optimizer_state_dict

        if state.keys() != {"optimizer", "learner", "run"}:
            raise ConfigError("this is no state of a learner; load what learner.state_dict() returned")
        source, here = (state["learner"], state["run"]), (self.name, self.settings.run_id)
        if source != here:
            _log.warning(
                "the optimizer's state is that of learner %s in run %s, and this is %s in %s; save it to a file of "
                "each learner and run",
                *source,
                *here,
            )
        optimizer = state["optimizer"]
        names = (name for group in optimizer["param_groups"] for name in group["params"])
        without: dict[str, Any] = {name: {} for name in names}  # torch expects a state even where no gradient has been
        optimizer = {**optimizer, "state": without | optimizer["state"]}
        with self._optimizer_steps.paused() as optimizers:
            set_optimizer_state_dict(self._model, optimizers, optimizer)
