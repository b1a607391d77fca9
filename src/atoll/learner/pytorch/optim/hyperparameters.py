"""Applies the changes of learner/hyperparameter_policy.py to PyTorch's optimizers.

The changes hold only during a step. So schedulers and checkpoints keep the script's own values, and neither a restart
nor a resumed checkpoint can apply a change twice.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from atoll.learner.arguments import OptimizerTraits
from atoll.learner.notes import note
from atoll.learner.pytorch.optim.decay import is_decoupled
from atoll.learner.pytorch.optim.optimizers import all_innermost, unwrapped, with_hooks
from atoll.method.translation import UNTRANSLATED, Translation

type Group = dict[str, Any]
OTHER_NAMES = frozenset({"wd", "adamw_wd", "adamw_lr", "adamw_betas", "mu"})
"""Variants of Muon keep hyperparameters under these keys, where they would stay untranslated."""


def is_scalable(optimizers: Sequence[Any]) -> bool:
    """Return whether all optimizers are of Adam's kind."""
    return all(
        _has_class_name_with(optimizer, "adam")
        and hasattr(optimizer, "register_step_pre_hook")
        and _can_scale_lr(optimizer)
        for optimizer in map(unwrapped, optimizers)
    )


def has_muon(optimizers: Sequence[Any]) -> bool:
    """Return whether Muon trains any parameter group."""
    return any(
        _is_muon(optimizer, group) for optimizer in all_innermost(optimizers) for group in optimizer.param_groups
    )


def traits_of(optimizers: Sequence[Any]) -> OptimizerTraits:
    """Return which of Atoll's changes apply to these optimizers."""
    groups = [(optimizer, group) for optimizer in all_innermost(optimizers) for group in optimizer.param_groups]
    return OptimizerTraits(
        scales_lr=is_scalable(optimizers),
        has_muon=has_muon(optimizers),
        has_adam=any(_is_adam(optimizer, group) for optimizer, group in groups),
        scales_decay=any(_scales_decay(optimizer, group) for optimizer, group in groups),
        translation_problem=translation_problem(optimizers),
    )


def warn_of_fixed_lr(optimizers: Sequence[Any]) -> None:
    """Warn if a learning rate may be part of a CUDA graph, and so cannot be warmed up."""
    groups = [group for optimizer in with_hooks(optimizers) for group in optimizer.param_groups]
    if any(isinstance(group.get("lr"), Tensor) and group.get("capturable") for group in groups):
        note(
            "with capturable=True, Atoll cannot change the learning rate, so a fresh optimizer gets no warm-up when it "
            "joins in mid-run; set it to False, or restore the optimizer's state after a restart"
        )


def translation_problem(optimizers: Sequence[Any]) -> str | None:
    """Return why these optimizers cannot follow the translation of the recipe, with a remedy; None if they can."""
    for optimizer in all_innermost(optimizers):
        problem = _problem_of(optimizer)
        if problem is not None:
            return (
                f"this run translates its recipe, but {type(optimizer).__name__} {problem}, or start a new run with "
                "--keep-recipe and without --recipe-batch-tokens"
            )
    return None


def _problem_of(optimizer: Any) -> str | None:
    """Return why an optimizer cannot follow the translation, with a remedy; None if it can."""
    groups = optimizer.param_groups
    if not all(_is_adam(optimizer, group) or _is_muon(optimizer, group) for group in groups):
        return "has a parameter group without Adam's betas or Muon's momentum; use AdamW or Muon"
    if not with_hooks([optimizer]):
        return "accepts no step hooks; call Optimizer.__init__ in its constructor"
    for group in groups:
        if names := OTHER_NAMES & group.keys():
            return f"has the unknown hyperparameter {min(names)!r}; use PyTorch's AdamW and Muon"
        values = group.get("weight_decay", 0), group.get("momentum", 0), *group.get("betas", ())
        if not all(map(_is_number, values)):
            return "keeps a hyperparameter besides lr in a tensor, which Atoll cannot change; use Python numbers"
        if group.get("capturable"):
            return "has capturable=True, and Atoll cannot change the steps of a CUDA graph; set it to False"
    return None if _can_scale_lr(optimizer) else "has a parameter group without lr; give each group its rate"


def _has_class_name_with(optimizer: Any, word: str) -> bool:
    return any(word in kind.__name__.lower() for kind in type(optimizer).__mro__)


def _is_adam(optimizer: Any, group: Group) -> bool:
    # The class matters, because Lion has betas with another meaning. A Muon often has groups that use Adam.
    return len(group.get("betas") or ()) == 2 and (
        _has_class_name_with(optimizer, "adam") or _has_class_name_with(optimizer, "muon")
    )


def _is_muon(optimizer: Any, group: Group) -> bool:
    return "momentum" in group and _has_class_name_with(optimizer, "muon")


def _scales_decay(optimizer: Any, group: Group) -> bool:
    decay = group.get("weight_decay")
    return _is_number(decay) and decay != 0 and is_decoupled(optimizer, group) is not False


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float)


def _can_scale_lr(optimizer: Any) -> bool:
    """Return whether each rate is a number, or a tensor outside a CUDA graph. A graph's replays run no hooks."""
    return all(
        _is_number(group.get("lr")) or (isinstance(group.get("lr"), Tensor) and not group.get("capturable"))
        for group in optimizer.param_groups
    )


class _Change(NamedTuple):
    """A change of all hyperparameters. `lr_factor` includes that of the translation."""

    lr_factor: float
    translation: Translation

    def inverse(self) -> _Change:
        return _Change(1 / self.lr_factor, self.translation._replace(batch_ratio=1 / self.translation.batch_ratio))

    def keeps_rate(self, optimizer: Any, group: Group) -> bool:
        """Return whether the translation leaves this group's learning rate and decay alone."""
        return self.translation.keeps_adam_rate and not _is_muon(optimizer, group)

    def lr_factor_of(self, optimizer: Any, group: Group) -> float:
        """Return the factor on a group's learning rate. `decay_factor` is k^(1/3), which undoes the lower rate."""
        return self.lr_factor * self.translation.decay_factor if self.keeps_rate(optimizer, group) else self.lr_factor

    def values(self, optimizer: Any, group: Group) -> Group:
        """Return the changed hyperparameters of a parameter group."""
        translation = self.translation
        values = {}
        if _is_number(group.get("lr")):
            values["lr"] = group["lr"] * self.lr_factor_of(optimizer, group)
        if translation.batch_ratio == 1:
            return values
        if _scales_decay(optimizer, group) and not self.keeps_rate(optimizer, group):
            values["weight_decay"] = group["weight_decay"] * translation.decay_factor
        if _is_adam(optimizer, group):
            values["betas"] = group["betas"][0], translation.beta2(group["betas"][1])
        if _is_muon(optimizer, group):
            values["momentum"] = translation.muon_momentum(group["momentum"])
        return values


class _ChangedGroup:
    """Changes a parameter group until `restore`."""

    def __init__(self, optimizer: Any, group: Group, change: _Change) -> None:
        self._optimizer = optimizer
        self._group = group
        self._change = change
        self._changed = change.values(optimizer, group)
        self._script_values = {name: group[name] for name in self._changed}
        group.update(self._changed)

    def restore(self) -> None:
        # Another hook may have computed a new value from Atoll's changed value. The new value is kept, but Atoll's
        # factor is divided out of it. Otherwise the factor would compound with every step.
        replaced = [name for name, value in self._changed.items() if self._group[name] != value]
        undone = self._change.inverse().values(self._optimizer, self._group) if replaced else {}
        restored = dict(self._script_values)
        for name in replaced:
            restored[name] = undone.get(name, self._group[name])
        self._group.update(restored)


class _ScaledRate:
    """Scales a learning rate in a tensor until `restore`. It does so in place, or a compiled step would recompile."""

    def __init__(self, rate: Tensor, factor: float) -> None:
        self._rate = rate
        self._factor = factor
        self._script_value = rate.clone()
        self._version = rate.mul_(factor)._version

    def restore(self) -> None:
        if self._rate._version == self._version:
            self._rate.copy_(self._script_value)
        else:  # As in `_ChangedGroup`, another hook has computed a new value from Atoll's.
            self._rate.div_(self._factor)


class Hyperparameters:
    """Hooks that change the hyperparameters of these optimizers during each step."""

    def __init__(self, optimizers: Sequence[Any]) -> None:
        hooked = with_hooks(optimizers)
        self._optimizers = hooked if all(map(_can_scale_lr, hooked)) else []
        self._run_factor = 1.0
        self._warmup = 1.0
        self._translation = UNTRANSLATED
        self._is_fresh = not any(optimizer.state for optimizer in self._optimizers)
        """Whether the optimizers' state was not restored from a checkpoint, so that they need the warm-up."""
        self._changed: list[_ChangedGroup | _ScaledRate] = []
        self._hooks = self._register_step_hooks()
        self._load_hooks = [
            optimizer.register_load_state_dict_post_hook(self._after_load) for optimizer in self._optimizers
        ]

    @property
    def can_change(self) -> bool:
        """Whether the optimizers accept changes."""
        return bool(self._optimizers)

    @property
    def lr_factor(self) -> float:
        """Factor on the learning rate."""
        if not self.can_change:
            return 1.0
        warmup = self._warmup if self._is_fresh else 1.0
        return self._run_factor * warmup

    @property
    def step_decay_factor(self) -> float:
        """Factor on lr * weight_decay."""
        return self.lr_factor * self._translation.decay_factor

    def follow(self, lr_factor: float, warmup: float = 1.0, translation: Translation = UNTRANSLATED) -> None:
        """Use these changes from the next step on.

        Args:
            lr_factor: Factor on the learning rate, including that of the translation.
            warmup: A further factor, which applies unless the optimizers' state was restored.
            translation: The changes to the other hyperparameters.
        """
        self._run_factor = lr_factor
        self._warmup = warmup
        self._translation = translation
        if not self._hooks:
            self._hooks = self._register_step_hooks()
            for hook in self._hooks:  # Hooks that were added since `join` must still run after these.
                hook.hooks_dict_ref().move_to_end(hook.id, last=False)

    def _register_step_hooks(self) -> list[Any]:
        # If a compiled step traced the hooks, each new factor would compile it again.
        apply = torch.compiler.disable(self._before_step)
        restore = torch.compiler.disable(self._restore)
        before = [optimizer.register_step_pre_hook(apply) for optimizer in self._optimizers]
        after = [optimizer.register_step_post_hook(restore) for optimizer in self._optimizers]
        return before + after

    def mark_fresh(self) -> None:
        """Record that the optimizers' state has been reset."""
        self._is_fresh = True

    def _after_load(self, optimizer: Any) -> None:
        if optimizer.state:
            self._is_fresh = False

    def _before_step(self, _: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Apply the changes, and wrap the step's closure if it has one. `args` starts with the optimizer."""
        self._apply()
        if callable(kwargs.get("closure")):
            return args, {**kwargs, "closure": partial(self._call_unchanged, kwargs["closure"])}
        if len(args) > 1 and callable(args[1]):
            return (args[0], partial(self._call_unchanged, args[1]), *args[2:]), kwargs
        return None

    def _call_unchanged(self, closure: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run a closure with the script's own values, which it may change, as in Lightning's `training_step`."""
        self._restore()
        loss = closure(*args, **kwargs)
        self._apply()
        return loss

    def _apply(self) -> None:
        self._restore()  # The last step may have raised an error, and skipped its post hook.
        # Optimizers may share a group, which must be changed only once.
        groups = {id(group): (optimizer, group) for optimizer in self._optimizers for group in optimizer.param_groups}
        change = _Change(self.lr_factor, self._translation)
        self._changed = [_ChangedGroup(optimizer, group, change) for optimizer, group in groups.values()]
        # All groups share one tensor, unless they have rates of their own.
        rates = {
            id(group["lr"]): (group["lr"], change.lr_factor_of(optimizer, group))
            for optimizer, group in groups.values()
            if isinstance(group["lr"], Tensor)
        }
        self._changed += [_ScaledRate(rate, factor) for rate, factor in rates.values()]

    def _restore(self, *_: object) -> None:
        while self._changed:
            self._changed.pop().restore()

    @contextlib.contextmanager
    def visible(self) -> Iterator[None]:
        """Apply the changes within this block, so that a logger reads the values that the steps really use."""
        self._apply()
        try:
            yield
        finally:
            self._restore()

    def close(self) -> None:
        """Give the optimizers their own values back for good."""
        self.suspend()
        self._optimizers = []
        while self._load_hooks:
            self._load_hooks.pop().remove()

    def suspend(self) -> None:
        """Change nothing until the next `follow`. This removes the step hooks, which cost time."""
        self._restore()
        self._run_factor = 1.0
        self._warmup = 1.0
        self._translation = UNTRANSLATED
        while self._hooks:
            self._hooks.pop().remove()
