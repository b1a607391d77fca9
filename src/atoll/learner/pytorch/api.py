"""`atoll.Learner`: the object that `atoll.join` returns."""

import contextlib
import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from torch import Tensor, nn

from atoll.common.script_state import verifies_data
from atoll.errors import WasteError
from atoll.learner.arguments import JoinArguments
from atoll.learner.data.division import Division, check_division, default_division
from atoll.learner.data.streams import batch_count
from atoll.learner.exchange.driver import Rank
from atoll.learner.machine.events import Revert
from atoll.learner.notes import note
from atoll.learner.pytorch.base import TorchLearner
from atoll.learner.pytorch.data.batches import UNKNOWN_PASS_BATCHES, Batches, check_is_training
from atoll.learner.pytorch.data.fingerprint import forked_fingerprint
from atoll.learner.pytorch.data.order import DataOrder
from atoll.learner.pytorch.data.own_generators import reseed_torch
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.optim.config_values import ConfigValues
from atoll.learner.pytorch.optim.decay import DecayReader
from atoll.learner.pytorch.optim.hyperparameters import Hyperparameters
from atoll.learner.pytorch.optim.loss_scaling import ScalerSkips
from atoll.learner.pytorch.optim.schedules import Schedules, torch_scheduler
from atoll.learner.pytorch.optim.state_origin import StateOrigin, current_stage
from atoll.learner.pytorch.optim.undone_state import UndoneState
from atoll.learner.pytorch.trained_weights import TrainedWeights
from atoll.plan.site_changes import SHORT_STEPS
from atoll.protocol.config import check_between
from atoll.protocol.reasons import Reason
from atoll.protocol.recipe import ACCUMULATION_MAX

_log = logging.getLogger("atoll")


class Learner(TorchLearner):
    """A PyTorch learner, on any of its ranks. As a context manager, it leaves the run at the end of the block."""

    def __init__(self, local: LocalModel, rank: Rank, arguments: JoinArguments) -> None:
        super().__init__(local, rank, arguments)
        self._local = local
        self._policy.may_raise_lr = local.traits.scales_lr and not arguments.options.keep_lr
        self._trained_weights = TrainedWeights(local.backend.tensors, local.optimizers)
        self._stage = current_stage(self.settings, self.plan)
        self._config_values = ConfigValues(local.optimizers, self._stage)
        self._hyperparameters = Hyperparameters(local.optimizers)
        self._decay = DecayReader(local.optimizers, local.reported_parameters())
        self._scaler_skips = ScalerSkips(local.optimizers, local.backend.scalar)
        rank.data.setup = rank.data.setup._replace(
            rollbacks=lambda: rank.status.rollbacks, fingerprint=forked_fingerprint
        )
        self._data_order = DataOrder(rank.data, seed=lambda: self._own_seed, epochs=lambda: self.length.epochs)
        self._has_surplus_batch = False
        """Whether `batches` has yielded a batch after the end of the run."""
        self._warned_of_epochs = False
        self._schedules = Schedules(
            local.optimizers,
            arguments.recipe_length,
            self._data_order,
            lambda: rank.status,
            model=local.backend.model,
            own_schedule=arguments.options.own_schedule,
        )
        self._undone = UndoneState(local.optimizers, self._state_origin, self._warm_up_again)
        self._undone.check()
        self._adjust_hyperparameters()
        rank.report_hooks.extend((local.diagnostics.add_to, self._decay.add_to))
        local.diagnostics.after_join(local.backend.tensors.tensor(spec.name) for spec in local.specs)

    @property
    def lr_factor(self) -> float:
        """Atoll's factor on the next step's learning rate, including that of `translation`. Use it for your logs."""
        return self._hyperparameters.lr_factor

    def step(
        self,
        tokens: int | Tensor | None = None,
        loss: float | Tensor | None = None,
        skipped: bool = False,
        metrics: dict[str, float | Tensor] | None = None,
    ) -> bool:
        """Exchange work with the run. Call this after each batch, on every rank.

        While the optimizer accumulates gradients, batches are summed up and count with its next step. Pass tensors as
        they are, without `.item()`: Atoll reads them in the background.

        Args:
            tokens: Number of tokens or examples in this rank's batch. If `join` got `batch_tokens`, you may omit it,
                because the run then counts each step as this site's share of that batch.
            loss: Mean loss over them.
            skipped: Whether your script skipped this step, so that it does not count. Atoll detects the skips of a
                `GradScaler` by itself.
            metrics: Your own metrics for `atoll track`, such as `{"grad_norm": norm}`. Only rank 0 sends them.

        Returns:
            False when the run is over, on all ranks at the same step.

        Raises:
            ConfigError: An argument is invalid.
            DivergedError: The loss is not finite, or 256 steps in a row were skipped.
            OptimizerError: The optimizer updates tensors other than the model's.
            WasteError: The script wastes its work, as with an optimizer that overwrites the run's updates.
            SystemExit: With status 143 after SIGTERM, once the remaining work is uploaded.
        """
        if self._has_surplus_batch:
            return self._undo_step()
        with self.record_errors():
            self._local.diagnostics.after_batch()
            self._values.loss_scaling |= self._scaler_skips.has_scaler
            skipped = self._scaler_skips.end_batch(is_reported=bool(skipped))
            if not self._optimizer_steps.ends_step(skipped=skipped):
                self.accumulate(tokens, loss, metrics)
                return True
            self._local.diagnostics.after_optimizer_step(self.steps, self.progress)
            self._check_lr_scale()
        if self._local.backend.gpu_copies is not None:
            self._local.backend.gpu_copies.after_step()
        decay = self._decay.take(self._hyperparameters.step_decay_factor)
        running = self.exchange(tokens, loss, skipped, metrics, decay)
        self._schedules.after_step()
        self._undone.check()
        self._adjust_hyperparameters()
        return running

    def _reseed(self) -> None:
        super()._reseed()
        reseed_torch(self._own_seed)
        data = self._rank.data
        if verifies_data():
            # `batches` seeds the loaders that it does not divide.
            is_seeded = self._has_read_data_seed or data.usage.loader_passes is not None
            self._local.diagnostics.watch_batches(is_seeded=is_seeded)

    def _check_lr_scale(self) -> None:
        lr_scale = self._rank.status.lr_scale
        if lr_scale != 1 and self._is_open and not self._hyperparameters.can_change:
            raise WasteError(
                f"the run has lr-scale={lr_scale:g}, which Atoll cannot apply to this optimizer; use one of PyTorch "
                "without capturable=True, or lower the script's own rate and run `atoll set RUN lr-scale=1`"
            )

    def _adjust_hyperparameters(self) -> None:
        """Apply the policy's changes to the optimizers' next step."""
        warmup, short_run_factor, translation = self._policy.adjustment()
        if warmup == 1 and translation.lr_scale == 1 and not self._policy.follows_run:
            self._hyperparameters.suspend()
        elif self._schedules.is_held:
            # Leave the learning rate unchanged. `Schedule.hold` saves and restores the rate around each step, and so
            # would make a change permanent.
            self._hyperparameters.follow(1.0, translation=translation)
        else:
            self._hyperparameters.follow(short_run_factor * translation.lr_factor, warmup, translation)

    def _state_origin(self) -> StateOrigin:
        return StateOrigin(self._rank.status.rollbacks, self._stage.id)

    def _warm_up_again(self) -> None:
        self._policy.restart_warmup()
        self._hyperparameters.mark_fresh()
        self._adjust_hyperparameters()

    def _undo_step(self) -> bool:
        """Restore the run's final parameters, because the script has trained on a batch after the end of the run."""
        for fragment in range(self.settings.fragments):
            self._local.begin(Revert(fragment)).finish()
        return False

    def follow(self, scheduler: Any, total: int | None = None) -> None:
        """Make a learning rate scheduler follow the run's progress instead of this learner's steps.

        Keep your calls of `scheduler.step()`. They no longer move the scheduler, but they show whether it counts steps
        or epochs. The schedule is stretched over the whole run, and never moves past its end.

        Args:
            scheduler: Any scheduler of `torch.optim.lr_scheduler` or DeepSpeed. `ReduceLROnPlateau` is left as it is.
            total: Number of scheduler steps in the whole schedule. Default: inferred from the scheduler and the length
                that was passed to `join`.

        Raises:
            ConfigError: An argument is invalid.
        """
        self._config_values.restore_scheduler(torch_scheduler(scheduler))
        self._schedules.follow(scheduler, total)
        self._adjust_hyperparameters()

    def batches[Batch](
        self,
        loader: Iterable[Batch],
        *,
        shared: bool = True,
        verify: bool = True,
        accumulation: int = 1,
        by: Division | None = None,
    ) -> Batches[Batch]:
        """Yield batches of the loader until the run's epoch ends or, in a script without epochs, until the run is over.

        A script has epochs if it passes `epochs=` to `join` or calls `learner.epochs()`. After the end of the run, each
        further loop gets one batch, so that averages over an epoch exist, and `step` undoes its update.

        The learners of a run share the rows of a `DataLoader`: each row is read once per epoch, by one of them. All
        must have the same data set. They divide the files of a WebDataset or a Hugging Face stream in the same way.
        With a custom sampler, they all draw the same batches, and divide those. Any other stream is divided as `by`
        says. A loop over another loader switches the data, and the run keeps its position in the first.

        All of these batches are training data, so validate with the loader itself. The result has the loader's `len`.

        Args:
            loader: A `DataLoader`, a list of batches, or anything else that yields batches.
            shared: Set this to False if each learner has its own data. Before the first step, this has the same
                effect as `shared=False` in `atoll.join`.
            verify: Set this to False to skip the comparison with the run's data, as `--no-verify-data` does.
            accumulation: Batches per optimizer step. Pass it if a custom sampler composes whole steps, so that each
                goes to one learner.
            by: How to divide a stream that Atoll does not know. Default: `--divide-by`, or else "batches".
                With "batches", each learner reads the whole stream, and skips the others' batches. With "rows", it
                reads only its own rows as `dataset[i]`, and never calls the stream's `__iter__`. A dictionary
                `{dataset: weight, ...}` does the same for a mix of such data sets. With "seed", each learner passes its
                own seed to `set_epoch`, and some samples repeat. A generator needs this argument, and any loader that
                cannot be divided needs "seed", such as the second of two that are read together.

        Raises:
            ConfigError: An argument is invalid, the run has other data, or a whole pass ended without a step.
            DataError: The rows that Atoll compares cannot be read.
        """
        check_between("accumulation", accumulation, 1, ACCUMULATION_MAX)
        check_division("by", by)
        batches = self._draw_batches(loader, accumulation, by, shared=shared, verify=verify is not False)
        return Batches(batches, loader)

    def _draw_batches[Batch](
        self, loader: Iterable[Batch], accumulation: int, by: Division | None, *, shared: bool, verify: bool
    ) -> Generator[Batch]:
        if not self.running:
            yield from self._after_the_run(loader)
            return
        data = self._rank.data
        data.usage.has_private_loader |= not shared
        epoch = self.epoch
        length = batch_count(loader)
        self._suggest_steps_per_epoch(length // accumulation)
        batches = self._data_order.batches(
            loader,
            shared=shared and data.usage.choice.shared,
            by_epoch=self._by_epoch,
            verify=verify,
            accumulation=accumulation,
            by=by or default_division(),
        )
        step_calls = self._optimizer_steps.batches
        unstepped_batches = 0
        with self.record_errors(), contextlib.closing(batches):
            for batch in batches:
                pass_length = length or min(self._data_order.newest_pass_length, UNKNOWN_PASS_BATCHES)
                yield batch
                if not self.running or self._is_epoch_over(epoch, loader):
                    return
                has_stepped = self._optimizer_steps.batches != step_calls
                step_calls = self._optimizer_steps.batches
                unstepped_batches = 0 if has_stepped else unstepped_batches + 1
                check_is_training(unstepped_batches, pass_length, max(accumulation, self._rank.status.accumulation))

    def _is_epoch_over(self, epoch: int, loader: Iterable[object]) -> bool:
        if not self._by_epoch or self.epoch == epoch:
            return False
        # A generator is read to its end. Otherwise the next epoch's generator would repeat the first batches, and the
        # last batches would never be read.
        is_own_generator = isinstance(loader, Iterator) and not self._rank.data.reading.is_divided
        return not is_own_generator

    def _suggest_steps_per_epoch(self, epoch_steps: int) -> None:
        run = self.settings
        has_default_interval = run.stretch_max > 1 and not self._arguments.steps_per_epoch and not run.keep_recipe
        is_short = 0 < self.plan.length.epochs * epoch_steps < SHORT_STEPS * self.plan.sites
        if has_default_interval and is_short and self.steps == 0:
            note(
                "this short run would gain from more merges; next time, pass steps_per_epoch=len(loader) to atoll.join"
            )

    def _after_the_run[Batch](self, loader: Iterable[Batch]) -> Iterator[Batch]:
        """Yield one batch to a script with epochs, so that it can still average over an epoch.

        Warn any other script.
        """
        if self._finished and self._by_epoch:
            self._has_surplus_batch = True
            yield from itertools.islice(loader, 1)
        elif self._finished and not self._warned_of_epochs:
            self._warned_of_epochs = True
            _log.warning(
                "the first loop over learner.batches(...) lasted the whole run, so validations and schedules after "
                "each epoch never ran during training; pass epochs=N to atoll.join"
            )

    def _mark_trained(self) -> Callable[[], bool]:
        self._trained_weights.mark()
        return self._trained_weights.are_in_model

    def _detach(self) -> None:
        self._trained_weights.close()
        self._local.diagnostics.close()
        self._hyperparameters.close()
        self._undone.close()
        self._config_values.close()
        self._data_order.close_files()
        self._decay.close()

    def _release(self, end_reason: str, reason: Reason) -> None:
        super()._release(end_reason, reason)
        if self._local.backend.gpu_copies is not None:
            self._local.backend.gpu_copies.close()

    def shares_parameters(self, model: nn.Module) -> bool:
        """Return whether this learner trains a parameter that `model` has too."""
        trained = {id(parameter) for parameter in self._local.backend.model.parameters() if parameter.requires_grad}
        return any(id(parameter) in trained for parameter in model.parameters())
