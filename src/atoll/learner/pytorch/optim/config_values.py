"""Lets the script's hyperparameters win over those in a checkpoint from another stage or run (R53).

PyTorch's `load_state_dict` replaces an optimizer's hyperparameters and a scheduler's shape along with their state. So
an edited config would have no effect at a site that resumes, but full effect at a site with an empty disk. Within a
stage, the checkpoint wins, so that a restart keeps changes such as the cuts of `ReduceLROnPlateau`.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from atoll.learner.notes import note
from atoll.learner.pytorch.optim.optimizers import assign_to_group, unwrapped, with_hooks
from atoll.learner.pytorch.optim.state_origin import CurrentStage, StateOrigin, read_origin

HYPERPARAMETERS = re.compile(
    r"(\w+_)?(lr|momentum|decay|wd)|(lr|wd)_(mult|scale)|betas|beta\d|eps|alpha|dampening|nesterov"
    r"|ns_(steps|coefficients)"
)
"""Keys of a parameter group that a config sets. Some optimizers keep their state under other keys."""


def recorded_loads() -> Mapping[Any, tuple[Any, Any]] | None:
    """Return the values of each object before and after its loads, if launcher/hook/sitecustomize.py records them."""
    return getattr(torch.optim.Optimizer, "_atoll_loads", None)


class ConfigValues:
    """Undoes what outdated checkpoints have changed before `join`, and keeps later ones from changing anything.

    Args:
        optimizers: The script's optimizers, which still have the origin that they have loaded.
        stage: The run's stage.
    """

    def __init__(self, optimizers: Sequence[Any], stage: CurrentStage) -> None:
        hooked = with_hooks(optimizers)
        self._stage = stage
        self._loads = recorded_loads()
        groups = [group for optimizer in hooked for group in optimizer.param_groups]
        self._config_wins = self._is_outdated(read_origin(groups))
        """Whether the last checkpoint that was loaded is outdated."""
        if self._config_wins:
            for optimizer in hooked:
                self._restore_optimizer(optimizer)
        self._hooks = [optimizer.register_load_state_dict_pre_hook(self._before_load) for optimizer in hooked]

    def _is_outdated(self, origin: StateOrigin) -> bool:
        """Return whether a checkpoint with this origin may have been trained under another recipe."""
        if not origin.stage_id:
            return not self._stage.is_first
        return origin.stage_id != self._stage.id

    def _before_load(self, optimizer: Any, state: dict[str, Any]) -> dict[str, Any]:
        self._config_wins = self._is_outdated(read_origin(state["param_groups"]))
        return _with_present_values(optimizer, state) if self._config_wins else state

    def _restore_optimizer(self, optimizer: Any) -> None:
        if self._loads is None and optimizer.state:
            note(
                "the run's recipe may have changed, but this script's checkpoint has replaced its hyperparameters; "
                "start it with `atoll run`, or load the optimizer after atoll.join"
            )
        if self._loads is not None and optimizer in self._loads:
            before, after = self._loads[optimizer]
            for group, configured, loaded in zip(optimizer.param_groups, before, after or (), strict=False):
                _restore_group(group, configured, loaded)

    def restore_scheduler(self, scheduler: Any) -> None:
        """Give a scheduler the shape and the base rates of the config. The run then sets its position."""
        if not self._config_wins:
            return
        if self._loads is not None and scheduler in self._loads:
            before, _ = self._loads[scheduler]
            vars(scheduler).update(before)
        if hasattr(scheduler, "base_lrs"):  # A scheduler that was created after the load has the checkpoint's.
            scheduler.base_lrs = [group["initial_lr"] for group in unwrapped(scheduler.optimizer).param_groups]
        for part in getattr(scheduler, "_schedulers", ()):
            self.restore_scheduler(part)

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()


def hyperparameters_in(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a parameter group that a config sets."""
    return {key: value for key, value in group.items() if HYPERPARAMETERS.fullmatch(str(key))}


def _restore_group(group: dict[str, Any], configured: Mapping[str, Any], loaded: Mapping[str, Any]) -> None:
    """Put the config's values back, except where the script has set another one since the load."""
    # Values are compared by identity, because the script may have set an equal one.
    values = hyperparameters_in(configured)
    if "initial_lr" in loaded and "lr" in values:
        values.setdefault("initial_lr", values["lr"])
    for key, value in values.items():
        if key not in loaded:
            group.setdefault(key, value)
        elif isinstance(value, tuple) and key in group:  # A scheduler may have replaced only the first of the betas.
            parts = zip(value, loaded[key], group[key], strict=False)
            group[key] = tuple(wanted if current is saved else current for wanted, saved, current in parts)
        elif group.get(key) is loaded[key]:
            assign_to_group(group, key, value)


def _with_present_values(optimizer: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's state, with the hyperparameters that the optimizer has now."""
    if len(state["param_groups"]) != len(optimizer.param_groups):
        return state  # PyTorch reports that.
    pairs = zip(state["param_groups"], optimizer.param_groups, strict=True)
    return state | {"param_groups": [saved | hyperparameters_in(group) for saved, group in pairs]}
