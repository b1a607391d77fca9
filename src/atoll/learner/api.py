"""The learner object that a training script holds, in any framework."""

import atexit
import contextlib
import functools
import logging
import math
import os
import sys
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import TracebackType
from typing import Any, Self

from atoll.common.endings import Ending
from atoll.common.script_events import Ended, Trained, has_launcher, report_end, report_event
from atoll.common.script_state import verifies_data
from atoll.errors import AtollError, ConfigError, DivergedError, FinishedError, NewPlanError, RunError, SyncerLostError
from atoll.learner.arguments import NO_ARGUMENTS, JoinArguments
from atoll.learner.backend import ModelBackend
from atoll.learner.data.plain import SoloData, check_no_early_reader
from atoll.learner.endings import (
    ending_of_error,
    error_of_end,
    is_clean_exit,
    reason_of_error,
    reason_of_stop,
    report_error,
)
from atoll.learner.exchange.departure import EXIT_WAIT_S, LEAVE_WAIT_S, Departure
from atoll.learner.exchange.driver import Rank
from atoll.learner.hyperparameter_policy import HyperparameterPolicy
from atoll.learner.machine.events import End
from atoll.learner.notes import with_notes
from atoll.learner.process.signals import EXIT_TERMINATED
from atoll.learner.random_seeds import reseed_python_and_numpy
from atoll.learner.step_values import StepValues
from atoll.method.translation import Translation
from atoll.method.weight_decay import NO_DECAY, StepDecay
from atoll.protocol.config import NO_LENGTH, STEPS_MAX, Length
from atoll.protocol.messages import Report
from atoll.protocol.reasons import NO_REASON, Reason, ReasonCode

_log = logging.getLogger("atoll")
SEED_MAX = 2**31
ROUNDING = 1e-6
"""Tolerance in steps, for a progress that is a whole number of them."""
_learners: set[BaseLearner] = set()
"""The open learners. The exit hook must find them, even if the script has dropped them."""


def running_learners() -> list[BaseLearner]:
    """Return the learners of this process that have not ended."""
    return [learner for learner in _learners if learner.running]


class BaseLearner:
    """A learner of a run. As a context manager, it leaves the run at the end of the block.

    Each framework adds a `step` method that calls `exchange`.

    Args:
        backend: The model.
        rank: The result of `join_run` for this backend.
        arguments: The arguments with which it has joined.
    """

    _is_still_trained: Callable[[], bool] | None = None
    """Returns whether the model is as the last step has left it. None before that, or if the backend cannot tell."""

    def __init__(self, backend: ModelBackend, rank: Rank, arguments: JoinArguments = NO_ARGUMENTS) -> None:
        self.name = rank.status.session.name
        """Name of this learner in the run."""
        self.settings = rank.settings
        """Settings of the run, from the syncer."""
        self.plan = rank.plan
        """The run's plan when this learner joined: its length, batch, expected sites and purpose."""
        self.data_choice = rank.data.usage.choice
        """The arguments `shared` and `data_weight` of `join`."""
        self.divide_by = arguments.options.divide_by
        """The argument `by` that a trainer passes to `batches`."""
        self._rank = rank
        self._arguments = arguments
        self._checkpoint_step = max(arguments.resumed_step, rank.status.checkpoint_step)
        self._has_read_accumulation = False
        self._has_read_data_seed = False
        self._has_stepped = False
        self._values = StepValues(backend.scalar)
        self._model_backend = backend
        self._pid = os.getpid()
        self._policy = HyperparameterPolicy(rank.settings, rank.plan, lambda: rank.status)
        self._end_reason: str | None = None
        self._failure: str | None = None
        """The exception that has interrupted a step, as one line."""
        self._finished = False
        """Whether the learner has ended because the run is over."""
        self._error: BaseException | None = None
        """An exception that Atoll has raised or passed on since the last step. The script may have swallowed it."""
        self._error_before_join = sys.exception()
        """The exception that the script was handling when it joined, if any.

        It is no failure of this learner: a script that retries may do all its training inside an `except` block.
        """
        rank.data.setup = rank.data.setup._replace(
            seed=lambda: self._own_seed,
            epochs=lambda: self.length.epochs,
            verifies=self.data_choice.shared and verifies_data(),
        )
        rank.report_hooks += [self._values.add_to, with_notes, self._add_checkpoint_step]
        _learners.add(self)
        _close_all_at_exit()

    @property
    def running(self) -> bool:
        """True until the run is over or this learner has left it."""
        return self._end_reason is None

    @property
    def progress(self) -> float:
        """Progress of the run, from 0 to 1, for learning rate schedules. May fall, as after an extension."""
        return self._rank.status.progress

    @property
    def recipe_step(self) -> int:
        """Position of the run in the recipe's steps, from 0, for schedules. It follows `progress`.

        A slow site skips some values, and a fast one repeats them. It reaches the recipe's length only at the end. So
        it counts nothing: use `checkpoint_step` for `step % N`, and `steps` to correct a moving average for its start.

        Raises:
            ConfigError: The recipe's length in steps is unknown.
        """
        steps = self._recipe_steps()
        position = int(self.progress * steps + ROUNDING)
        return min(position, steps - 1) if self.running else position

    @property
    def checkpoint_step(self) -> int:
        """Number for your checkpoints and logs. It grows by one with each step, and never decreases.

        A site that restarts continues above all numbers of the run, also after a rollback. The run's end has the
        highest number. Without restarts, it is this learner's step count until then.
        """
        return self._checkpoint_step

    @property
    def accumulation(self) -> int:
        """Micro-batches in the next optimizer step, with which this site has its share of the recipe's batch.

        With `elastic=True` in `join`, it may change after any step.

        Raises:
            ConfigError: `join` did not get `batch_tokens` and `micro_batch_tokens`.
        """
        accumulation = self._rank.status.accumulation
        if not accumulation:
            raise ConfigError("learner.accumulation needs batch_tokens= and micro_batch_tokens= in join; pass both")
        self._has_read_accumulation = True
        return accumulation

    @property
    def batch_divisor(self) -> int:
        """Number by which a script that has passed `JoinOptions.accumulation` must divide it, in a short run."""
        return self._rank.status.batch_divisor

    @property
    def epoch(self) -> int:
        """The run's current epoch, from 0: the number of passes that all learners together have made over the data."""
        return int(self._rank.status.epochs)

    @property
    def passes(self) -> float:
        """The run's epoch with its fraction, such as 1.5 in the middle of the second one."""
        return self._rank.status.epochs

    @property
    def length(self) -> Length:
        """Length of the run: one of its `steps`, `tokens` and `epochs` is above 0."""
        return self._rank.status.length

    @property
    def translation(self) -> Translation:
        """Changes to the recipe for the next step: `lr_factor`, `decay_factor`, `beta2()` and `muon_momentum()`.

        They follow from the recipe's batch and the setting `lr-scale`, and can change during a run. Atoll applies
        them to PyTorch's optimizers. A JAX script must apply them itself.
        """
        return self._policy.adjustment().translation

    @property
    def steps(self) -> int:
        """Steps of this learner since it joined."""
        return self._rank.status.steps

    @property
    def generation(self) -> int:
        """Number of this name's session. Changes if the syncer loses the session and grants another."""
        return self._rank.status.session.generation

    @property
    def data_seed(self) -> int:
        """Seed for shuffling: different for each learner and after a restart, equal on all ranks of a learner.

        Your own generators need it. If Atoll does not divide the data, it reseeds the global ones after the first step.
        """
        self._has_read_data_seed = True
        return self._own_seed

    @property
    def _own_seed(self) -> int:
        return zlib.crc32(f"{self.name} {self.generation}".encode()) % SEED_MAX

    @property
    def timings(self) -> dict[str, int]:
        """Nanoseconds that `step` took, waited and copied, by cause."""
        return self._rank.timers.by_name

    def accumulate(self, tokens: Any, loss: Any = None, metrics: Any = None) -> None:
        """Record a batch that counts with the next `exchange`. The arguments are those of `atoll.Learner.step`."""
        self._check_running()
        is_first_step = self.steps == 0
        with self.record_errors():
            self._values.add_batch(self._tokens_or_default(tokens), loss, metrics, first=is_first_step)
            if is_first_step:
                self._check_epochs()
                check_no_early_reader(self._rank.data)
                report_event(Trained())
                self._rank.data.usage.decide_privacy(is_divided=self._rank.data.reading.is_divided)
        self._error = None

    def exchange(
        self, tokens: Any, loss: Any = None, skipped: bool = False, metrics: Any = None, decay: StepDecay = NO_DECAY
    ) -> bool:
        """Exchange work with the run after an optimizer step. Arguments and result are as in `atoll.Learner.step`.

        decay: lr * weight_decay of this step by parameter name, if the decay is decoupled.
        """
        self.accumulate(tokens, loss, metrics)
        with self.record_errors():
            self._check_accumulation()
        rank = self._rank
        self._checkpoint_step += 1
        with rank.interrupt:
            rank.timers.begin()
            try:
                step_tokens, step_loss = self._values.end_step(skipped=skipped)
                end = rank.step(step_tokens, step_loss, skipped, decay)
            except BaseException as error:
                self._fail(error)
                raise
            finally:
                rank.timers.end()
        if end is None:
            self._is_still_trained = self._mark_trained()
            if not self._has_stepped and not rank.data.is_site_divided and not isinstance(rank.data, SoloData):
                self._reseed()
            self._has_stepped = True
            return True
        self._finish(end)
        return False

    def _reseed(self) -> None:
        """Make the batches that the script draws itself differ from those of other sites and of earlier starts.

        This happens only after the first step, so that the splits and shuffles of the script's set-up stay equal.
        """
        reseed_python_and_numpy(self._own_seed)

    @contextlib.contextmanager
    def record_errors(self) -> Iterator[None]:
        """Remember an exception of this block. If the script catches it and makes no further step, it has failed."""
        try:
            yield
        except Exception as error:
            self._error = error
            if isinstance(error, NewPlanError) and self._is_open:
                self._restart(error)
            raise

    def hand_over(self) -> None:
        """Upload the unmerged work and leave, so that the run waits for the next job. Does nothing after the end."""
        if self._is_open:
            self._depart(Ending.PLANNED, Reason(ReasonCode.JOB_ENDED))

    def close(self, error: BaseException | None = None) -> None:
        """Stop training before the run is over; does nothing afterward. Call this on all ranks.

        Without an error, this is early stopping: it uploads the unmerged work, and the run ends once all its learners
        have stopped. If a script exits without this call, the run waits for it.

        Args:
            error: The exception that ended the training loop. Default: the one that is being handled, if any. After an
                error, the run waits for this learner. `sys.exit(0)` is no error, but the planned end of a job.
        """
        if not self._is_open:
            return
        error = error or sys.exception()
        failure = self._find_training_error(error)
        if failure is not None:
            self._close_after_error(failure)
        elif is_clean_exit(error):
            self._depart_or_leave(Ending.PLANNED, Reason(ReasonCode.JOB_ENDED))
        else:  # A launcher confirms the stop once the script has succeeded.
            self._depart_or_leave(Ending.STOPPED, reason_of_stop(is_certain=self.steps > 0 and not has_launcher()))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(error)

    def _recipe_steps(self) -> int:
        length = self._arguments.recipe_length
        if length == NO_LENGTH:
            length = self.length
        steps_per_epoch = self._arguments.steps_per_epoch
        step_epochs = 1 / steps_per_epoch if steps_per_epoch else 0.0
        steps = length.in_steps(self.plan.batch_tokens, step_epochs)
        if math.isinf(steps):
            raise ConfigError(
                f"learner.recipe_step cannot convert {length} into steps; pass steps=, batch_tokens= or "
                "steps_per_epoch= to join"
            )
        return math.ceil(steps - ROUNDING)

    def _tokens_or_default(self, tokens: Any) -> Any:
        """Return the tokens that the script has passed to `step`, or else this rank's in a step of its recipe."""
        if tokens is not None:
            return tokens
        batch = self._arguments.batch
        if batch is None or self._arguments.options.batch_varies:
            raise ConfigError("step() needs tokens=; only a script with a fixed batch_tokens= in join may omit them")
        return batch.micro_tokens * self._rank.status.accumulation

    def _add_checkpoint_step(self, report: Report) -> Report:
        return replace(report, checkpoint_step=min(self._checkpoint_step, STEPS_MAX))

    def _check_accumulation(self) -> None:
        """Refuse a script that has kept its own accumulation. It would train more tokens than the run counts."""
        batch = self._arguments.batch
        if batch is None:
            return
        if self._has_read_accumulation:
            self._has_read_accumulation = not batch.is_elastic
        elif self.steps > 0:
            raise ConfigError(
                "the script has passed elastic=True to join, but has not read learner.accumulation for this step; read "
                "it anew for every step, or omit elastic=True"
            )
        else:
            raise ConfigError(
                "the script has passed batch_tokens= to join, but has not read learner.accumulation; accumulate that "
                f"many micro-batches per step (here: {self._rank.status.accumulation})"
            )

    def _check_epochs(self) -> None:
        if self.length.epochs and not self._rank.data.counts_passes:
            raise ConfigError(
                f"this run lasts {self.length}, but Atoll cannot count them in this script; loop over "
                "learner.batches(loader), or give the run a length in steps or tokens"
            )

    def _check_running(self) -> None:
        if self._failure is not None:
            raise RunError(f"this learner broke in an earlier step ({self._failure}); join again to continue")
        if not self.running:
            raise FinishedError(
                f"step() after the end of this learner ({self._end_reason}); leave the training loop, and any loop "
                "over epochs around it, when learner.running is False"
            )
        if os.getpid() != self._pid:
            raise RunError("step() was called in a fork of the process that joined; join in the fork")

    def _fail(self, error: BaseException) -> None:
        """Leave after an exception in the middle of a step, because token counts and model may disagree."""
        if not isinstance(error, DivergedError):
            self._failure = f"{type(error).__name__}: {error}".splitlines()[0][:200]
        with contextlib.suppress(Exception):
            self._close_after_error(error)

    # ------------------------------------------------------------ ways to end

    @property
    def _is_open(self) -> bool:
        return self.running and os.getpid() == self._pid

    def _find_training_error(self, error: BaseException | None) -> BaseException | None:
        """Return the error that has ended training; None if there was no error.

        The script may have hidden the error, by swallowing it or by calling `sys.exit(0)` in an `except` block.
        """
        if error is not None and is_clean_exit(error):
            error = error.__context__
        if error is None or error is self._error_before_join or is_clean_exit(error):
            return self._error
        return error

    def _close_at_exit(self) -> None:
        """End a learner that its script has not closed. The run waits for it.

        An exit hook sees neither the exit status nor caught exceptions. Steps before a failure are work too.
        """
        if not self._is_open:
            return
        error = getattr(sys, "last_value", self._error)  # Python sets last_value for an exception that nobody caught.
        if error is not None:
            self._close_after_error(error)
        else:
            with contextlib.suppress(AtollError):  # An exit hook cannot raise, and the launcher has the error.
                self._depart_or_leave(Ending.UNCLOSED, Reason(ReasonCode.JOB_ENDED), EXIT_WAIT_S)

    def _close_after_error(self, error: BaseException) -> None:
        if isinstance(error, Exception) and not isinstance(error, AtollError):
            self._rank.data.usage.log_open_file()
        report_end(ending_of_error(error), error)
        self._release(type(error).__name__, reason_of_error(error))

    def _restart(self, error: NewPlanError) -> None:
        """Upload the unmerged work, and prepare the exit after which the launcher restarts the script."""
        report_error(Ending.NEW_PLAN, error)
        self._depart_or_leave(Ending.NEW_PLAN, Reason(ReasonCode.NEW_RECIPE), EXIT_WAIT_S)

    def _depart_or_leave(self, ending: Ending, reason: Reason, ranks_wait_s: float = LEAVE_WAIT_S) -> None:
        """Like `_depart`, for the ends that need no other rank. If the upload fails, the learner still leaves."""
        if self._rank.termination.deadline_ns is not None:
            ending = Ending.PREEMPTED
            reason = Reason(ReasonCode.INTERRUPTED)
            ranks_wait_s = min(ranks_wait_s, EXIT_WAIT_S)
        self._depart(ending, reason, ranks_wait_s, needs_all_ranks=False)

    def _depart(
        self, ending: Ending, reason: Reason, ranks_wait_s: float = LEAVE_WAIT_S, *, needs_all_ranks: bool = True
    ) -> None:
        """Upload what training has produced, and leave. Every end of a script without an error comes here (R41)."""
        self._detach()
        end = End(Ending.PLANNED, "closed")
        try:
            if self.steps or needs_all_ranks:
                is_trained = self._is_still_trained
                has_trained_weights = ending is Ending.PLANNED if is_trained is None else is_trained()
                end = self._rank.hand_over(Departure(reason, has_trained_weights, ranks_wait_s))
        except BaseException as error:
            if needs_all_ranks or not isinstance(error, Exception):
                self._fail(error)
                raise
            _log.warning(
                "learner %s leaves at %.0f%% of the run without its upload: %s", self.name, 100 * self.progress, error
            )
        if end.ending is not Ending.PLANNED:
            self._finish(end)
            return
        report_event(Ended(ending, session=self._rank.status.session if ending is Ending.STOPPED else None))
        self._release(end.reason, reason)

    def _mark_trained(self) -> Callable[[], bool] | None:
        return self._model_backend.mark_trained()

    def _finish(self, end: End) -> None:
        """Close the learner after its session has ended, and raise the error of a bad end."""
        error = error_of_end(end)
        if end.ending is Ending.RUN_OVER:  # A faster site may have left higher numbers in a shared folder.
            self._checkpoint_step = max(self._checkpoint_step, self._rank.status.checkpoint_step + 1)
        report_error(end.ending, error)
        self._release(end.reason or end.ending.value, NO_REASON)
        if end.ending is Ending.PREEMPTED:
            raise SystemExit(EXIT_TERMINATED)
        if end.rescue is not None:
            raise SyncerLostError(f"{end.reason}; {end.rescue}")
        if error is not None:
            raise error
        self._finished = end.ending is Ending.RUN_OVER

    def _release(self, end_reason: str, reason: Reason) -> None:
        """Free the learner's resources. `end_reason` is for later error messages, and `reason` is for the syncer."""
        self._detach()
        self._rank.data.retire()
        _learners.discard(self)
        self._error = None
        self._end_reason = end_reason
        self._rank.close(reason)

    def _detach(self) -> None:
        """Remove a framework's hooks from the script's objects. May be called repeatedly."""


@functools.cache
def _close_all_at_exit() -> None:
    """Make scripts that end without `close` leave the run too."""

    def close() -> None:
        for learner in running_learners():
            learner._close_at_exit()

    atexit.register(close)
