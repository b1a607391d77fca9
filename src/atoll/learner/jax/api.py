"""`atoll.jax.join`, its learner, and `atoll.jax.load`."""

import math
import os
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import jax
import numpy as np
from safetensors import SafetensorError

from atoll.common.endings import Ending
from atoll.errors import DOWNLOAD_FIRST, ConfigError, LayoutError, RunError, WasteError, check_local
from atoll.learner.api import BaseLearner
from atoll.learner.arguments import JoinArguments, loop_batch_of
from atoll.learner.data.plain import SoloData
from atoll.learner.endings import report_failed_join
from atoll.learner.exchange.departure import LEAVE_WAIT_S
from atoll.learner.exchange.driver import Rank
from atoll.learner.jax.backend import JaxBackend
from atoll.learner.jax.background_copies import BackgroundCopies
from atoll.learner.jax.process_model import all_gather, join_together
from atoll.learner.jax.statistics import omitted_statistics
from atoll.learner.join import check_framework, join_run
from atoll.learner.notes import note, note_local_state, note_waste
from atoll.learner.options import DEFAULTS, JoinOptions
from atoll.learner.solo import SoloRank
from atoll.method.translation import UNTRANSLATED, Translation
from atoll.protocol.config import length_of
from atoll.protocol.messages import Report
from atoll.protocol.plan import Purpose
from atoll.protocol.reasons import Reason
from atoll.protocol.ticket import is_off
from atoll.storage.models.weight_files import open_weights
from atoll.tensors.layout import Fragment

PLAIN_PLATFORM = "cpu"
"""The platform without background copies. They would compete with training there, and delay updates by a step."""


class Learner(BaseLearner):
    """A JAX learner. As a context manager, it leaves the run at the end of the block."""

    def __init__(self, backend: JaxBackend, rank: Rank, arguments: JoinArguments) -> None:
        super().__init__(backend, rank, arguments)
        self._backend = backend
        self._read_translation = UNTRANSLATED
        """The newest `translation` that the script has read."""
        self._read_rollbacks = rank.status.rollbacks
        """The newest `rollbacks` that the script has read."""
        self._recipe_lr = 0.0
        rank.report_hooks.append(self._add_lr)
        end = rank.end() if isinstance(rank, SoloRank) else None
        if end is not None:  # The script has resumed its last checkpoint.
            self._finish(end)

    def _add_lr(self, report: Report) -> Report:
        return replace(report, lr=self._recipe_lr)

    def _check_unknown_decay(self) -> None:
        """Refuse pretraining without `decay=`. Other runs rarely have enough decay to be spoiled, and get a note."""
        remedy = "pass decay=learning_rate * weight_decay to learner.step, or decay=0 if the optimizer has none"
        if self.plan.purpose is Purpose.PRETRAINING:
            raise ConfigError(f"pretraining would amplify a weight decay that Atoll does not know; {remedy}")
        if not self.steps and self.settings.merge == "orthogonalize":
            note(f"merges would amplify a weight decay that Atoll does not know; {remedy}")

    def _check_script_follows_run(self) -> None:
        """Warn or raise if the script has not read a new translation or rollback.

        A JAX script owns its optimizer, so Atoll cannot apply these changes for it.
        """
        status = self._rank.status
        if status.lr_scale != self._read_translation.lr_scale:
            raise WasteError(
                f"the run has lr-scale={status.lr_scale:g}, which the script has not read; multiply its learning rate "
                "by learner.translation.lr_factor in every step"
            )
        if status.rollbacks != self._read_rollbacks:
            self._read_rollbacks = status.rollbacks
            note_waste(
                "the run was rolled back, but Atoll cannot reset a JAX optimizer; restart this site with a fresh one"
            )
        if status.batch_ratio != self._read_translation.batch_ratio:
            raise ConfigError(
                "this run translates its recipe, but the script has not read the current learner.translation; apply it "
                "in every step (docs/guide/jax.md), or start a new run with --keep-recipe and without "
                "--recipe-batch-tokens"
            )

    @property
    def translation(self) -> Translation:
        """Changes to the recipe for the next step: `lr_factor`, `decay_factor`, `beta2()` and `muon_momentum()`.

        They follow from the recipe's batch and the setting `lr-scale`, and can change during a run. Apply them in
        every step, yourself or with `adamw_hyperparams`.
        """
        self._read_translation = super().translation
        return self._read_translation

    @property
    def rollbacks(self) -> int:
        """How often the run was rolled back. Reset your optimizer's state if it is from before the last time."""
        self._read_rollbacks = self._rank.status.rollbacks
        return self._read_rollbacks

    @property
    def lr_factor(self) -> float:
        """Warm-up after joining a run in progress. Multiply the learning rate by it if your optimizer is new."""
        return self._policy.adjustment().warmup

    def adamw_hyperparams(self, learning_rate: float, b2: float, weight_decay: float) -> dict[str, float]:
        """Return your recipe's hyperparameters for the next step, with both `lr_factor` and `translation` applied.

        Args:
            learning_rate: The recipe's learning rate at `progress`.
            b2: The recipe's beta2.
            weight_decay: The recipe's decoupled weight decay.

        Returns:
            The same three, by name, for `state.hyperparams.update` of `optax.inject_hyperparams(optax.adamw)`.
        """
        translation = self.translation
        self._recipe_lr = _host_number(learning_rate)
        return {
            "learning_rate": learning_rate * self.lr_factor * translation.lr_factor,
            "b2": translation.beta2(b2),
            "weight_decay": weight_decay * translation.decay_factor,
        }

    def step[Params](
        self,
        params: Params,
        tokens: Any = None,
        loss: Any = None,
        skipped: bool = False,
        metrics: dict[str, Any] | None = None,
        decay: Any = None,
    ) -> Params:
        """Exchange work with the run. Call this after each optimizer step, outside `jit`, while `running` is True.

        Args:
            params: The parameters after the step, with the same structure as at `join`.
            tokens: Number of tokens or examples in the step, over all processes. If `join` got `batch_tokens`, you may
                omit it.
            loss: Mean loss over them. Pass arrays as they are: Atoll reads them in the background.
            skipped: Whether the optimizer skipped this step, so that it does not count.
            metrics: Your own metrics for `atoll track`, such as `{"grad_norm": norm}`.
            decay: `learning_rate * weight_decay` of this step, if the decay is decoupled, as in `optax.adamw`. Pass one
                Python number, or a pytree of them that is a prefix of `params`. Pretraining needs it, even if it is 0.

        Returns:
            The parameters to continue with. After the last step, these are the run's final parameters.

        Raises:
            ConfigError: An argument is invalid, or the run translates its recipe and the script does not.
            WasteError: The run has an `lr-scale` that the script has not read.
            DivergedError: The loss is not finite, or 256 steps in a row were skipped.
            SystemExit: With status 143 after SIGTERM, once the remaining work is uploaded.
        """
        self._check_script_follows_run()
        if decay is None:
            self._check_unknown_decay()
        if jax.process_index() > 0:  # The first process reports the whole batch.
            tokens = 0
            loss = None
            metrics = None
        self._backend.hold(params)
        try:
            if not self.steps:
                self._backend.check()
            self.exchange(tokens, loss, skipped, metrics, self._backend.decay_by_name(0.0 if decay is None else decay))
        finally:
            params = self._backend.release()
        return params

    def leave(self, params: Any) -> None:
        """End this job as planned: upload the unmerged work, and let the run wait for the next job.

        Args:
            params: The parameters that the last `step` returned. All processes must call this.
        """
        self._backend.hold(params)
        self._is_still_trained = lambda: True
        try:
            self.hand_over()
        finally:
            self._backend.hold(None)

    def _depart(
        self, ending: Ending, reason: Reason, ranks_wait_s: float = LEAVE_WAIT_S, *, needs_all_ranks: bool = True
    ) -> None:
        self._backend.donate = False  # The script may still save these arrays.
        try:
            super()._depart(ending, reason, ranks_wait_s, needs_all_ranks=needs_all_ranks)
        finally:
            self._backend.hold(None)


@report_failed_join()
def join[Params](
    params: Params,
    address: str | None = None,
    *,
    steps: int | None = None,
    tokens: int | None = None,
    batch_tokens: int | None = None,
    micro_batch_tokens: int | None = None,
    elastic: bool = False,
    resumed_step: int = 0,
    name: str | None = None,
    shared: bool = True,
    data_weight: float | None = None,
    stack_axes: Mapping[str, int] | None = None,
    donate: bool = False,
    timeout_s: float = 60.0,
    options: JoinOptions = DEFAULTS,
) -> tuple[Learner, Params]:
    """Join a run. Under `jax.distributed`, all processes call this and are one learner.

    The other arguments are those of `atoll.join`.

    Args:
        params: A pytree of the model's parameters and statistics, without optimizer state. Its floating-point arrays
            are exchanged; other leaves stay local.
        micro_batch_tokens: Tokens in one pass of gradient accumulation, over all devices and processes.
        stack_axes: The axis along which arrays stack their layers, by patterns of their names, such as
            `{"decoder.layers.*": 1}`. The run and its model file have that axis first.
        donate: Let `join` and `step` update the arrays of `params` in place, like `donate_argnums` of `jax.jit`. Use
            only the arrays that they return. Otherwise an update copies each array that it touches.

    Returns:
        The learner, and the run's parameters with the structure, dtypes and shardings of `params`.

    Raises:
        ConfigError: An argument cannot work.
        JoinError: The run cannot be joined.
        RunOverError: The run has ended. Uncaught, this ends the script with status 0.
    """
    arguments = JoinArguments(address, name, shared, data_weight, timeout_s, options, length_of(steps, tokens))
    batch = loop_batch_of(batch_tokens, micro_batch_tokens, elastic=elastic, is_micro_per_rank=False)
    arguments = replace(arguments, batch=batch, resumed_step=resumed_step)
    check_framework(params, *jax.tree.leaves(params)[:1])
    backend = JaxBackend(params, options.buffers, stack_axes, donate=donate)
    if is_off():
        return Learner(backend, _start_solo(arguments), arguments), backend.release()
    local_names = backend.local_names + omitted_statistics(params, backend.specs())
    learner = Learner(backend, _start(backend, arguments), arguments)
    if backend.local_names:
        remedy = "they differ between learners"
    else:
        remedy = "to include them, pass nnx.state(model) to join, or all variables in Flax Linen"
    note_local_state(local_names, "the model's statistics", remedy)
    return learner, backend.release()


def _host_number(value: Any) -> float:
    """Return a hyperparameter for the syncer's comparison; 0 if it is not finite, or would make the step wait."""
    is_on_the_way = isinstance(value, jax.Array) and not value.is_ready()
    number = 0.0 if is_on_the_way else float(value)
    return number if math.isfinite(number) else 0.0


def _start_solo(arguments: JoinArguments) -> SoloRank:
    data = SoloData(rank=jax.process_index(), ranks=jax.process_count())
    return SoloRank(arguments, data, all_gather if data.setup.ranks > 1 else lambda own: [own])


def _start(backend: JaxBackend, arguments: JoinArguments) -> Rank:
    if jax.process_count() > 1:
        return join_together(backend, arguments)
    is_plain = all(device.platform == PLAIN_PLATFORM for device in backend.devices)
    return join_run(backend, arguments, None if is_plain else partial(BackgroundCopies, backend))


def load[Params](params: Params, file: str | os.PathLike[str], stack_axes: Mapping[str, int] | None = None) -> Params:
    """Read a run's model file.

    Args:
        params: A pytree like the one that was trained.
        file: `model/` of a run, or a file or folder that `atoll export` wrote.
        stack_axes: As given to `join`.

    Returns:
        The file's values, with the structure, dtypes and shardings of `params`. Leaves outside the run are unchanged.

    Raises:
        RunError: The file cannot be read.
        LayoutError: The file lacks a tensor of the run, or one of its tensors is not in `params` or has another shape.
    """
    check_local("file", file, DOWNLOAD_FIRST)
    backend = JaxBackend(params, stack_axes=stack_axes)
    specs = {spec.name: spec for spec in backend.specs()}
    try:
        with open_weights(Path(file)) as source:
            source.check_complete(Path(file))
            for name in source.names():
                values = source.get_tensor(name)
                if name not in specs or specs[name].shape != values.shape:
                    raise LayoutError(
                        f"tensor {name!r} {list(values.shape)} of {file} is not in params; pass the pytree that the "
                        "run trained, and its stack_axes"
                    )
                backend.write(Fragment(0, (specs[name],)), values.astype(np.float32).reshape(-1))
    except (OSError, SafetensorError) as error:
        raise RunError(f"{file} cannot be read: {' '.join(str(error).split())}") from error
    return cast(Params, backend.release())
