"""The learner object that a training script holds, in any framework."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import weakref
import zlib
from types import TracebackType
from typing import Any, Self

from atoll.common.script_state import TRAINED, report_state
from atoll.errors import END_ERRORS, ConfigError, DivergedError, FinishedError, RunError
from atoll.learner.backend import ModelBackend
from atoll.learner.driver import Rank
from atoll.learner.machine.events import End
from atoll.learner.notes import with_notes
from atoll.learner.process.signals import EXIT_TERMINATED
from atoll.learner.step_values import StepValues
from atoll.method.translation import UNTRANSLATED, Translation
from atoll.method.weight_decay import NO_DECAY, StepDecay
from atoll.protocol.agent_pipe import AgentCost
from atoll.protocol.config import Length

SEED_MAX = 2**31
_learners: weakref.WeakSet[BaseLearner] = weakref.WeakSet()


def running_learners() -> list[BaseLearner]:
    """Return the learners of this process that have not ended."""
    return [learner for learner in _learners if learner.running]


class BaseLearner:
    """A learner of a run. As a context manager, it leaves the run at the end of the block.

    Each framework adds a `step` method that calls `exchange`.

    Args:
        backend: The model.
        rank: The result of `join_run` for this backend.
    """

    def __init__(self, backend: ModelBackend, rank: Rank) -> None:
        self.name = rank.status.session.name
        """Name of this learner in the run."""
        self.settings = rank.settings
        """Settings of the run, from the syncer."""
        self.progress_at_join = rank.status.progress
        """Progress of the run when this learner joined, from 0 to 1."""
        self.data_choice = rank.data.choice
        """The arguments `shared` and `data_weight` of `join`."""
        self.agent_cost: AgentCost | None = None
        """CPU time of the agent process, once it has ended."""
        self._rank = rank
        self._values = StepValues(backend.scalar)
        self._pid = os.getpid()
        self._end_reason = self._failure = ""
        self._finished = False
        self._read_translation = UNTRANSLATED
        """The newest `translation` that was read."""
        rank.data.seed, rank.data.epochs = lambda: self.data_seed, lambda: self.length.epochs
        rank.report_hooks += [self._values.add_to, with_notes]
        _learners.add(self)
        _close_all_at_exit()

    @property
    def running(self) -> bool:
        """True until the run is over or this learner has left it."""
        return not self._end_reason

    @property
    def progress(self) -> float:
        """Progress of the run, from 0 to 1, for learning rate schedules. Falls after an extension or a rollback."""
        return self._rank.status.progress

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

        They follow from `--recipe-batch-tokens` and the setting `lr-scale`, and can change during a run. Atoll applies
        them to PyTorch's optimizers. A JAX script must apply them itself.
        """
        self._read_translation = Translation(self._rank.status.batch_ratio, self._rank.status.lr_scale)
        return self._read_translation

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
        """Seed for shuffling: different for each learner and after a restart, equal on all ranks of a learner."""
        return zlib.crc32(f"{self.name} {self.generation}".encode()) % SEED_MAX

    @property
    def timings(self) -> dict[str, int]:
        """Nanoseconds that `step` took, waited and copied, by cause."""
        return self._rank.timers.by_name

    def accumulate(self, tokens: Any, loss: Any = None, metrics: Any = None) -> None:
        """Record a batch that counts with the next `exchange`. The arguments are those of `atoll.Learner.step`."""
        self._check_running()
        first = not self.steps
        self._values.add_batch(tokens, loss, metrics, first=first)
        if first:
            self._check_epochs()
            report_state(TRAINED)
            self._rank.data.declare()

    def exchange(
        self, tokens: Any, loss: Any = None, skipped: bool = False, metrics: Any = None, decay: StepDecay = NO_DECAY
    ) -> bool:
        """Exchange work with the run after an optimizer step. Arguments and result are as in `atoll.Learner.step`.

        decay: lr * weight_decay of this step by parameter name, if the decay is decoupled.
        """
        self.accumulate(tokens, loss, metrics)
        rank = self._rank
        with rank.interrupt:
            rank.timers.begin()
            try:
                end = rank.step(*self._values.end_step(skipped=skipped), skipped, decay)
            except BaseException as error:
                self._fail(error)
                raise
            finally:
                rank.timers.end()
        return end is None or self._finish(end)

    def close(self, error: BaseException | None = None) -> None:
        """Leave before the run is over; does nothing afterward. Unmerged work is lost, and a warning says how much.

        Args:
            error: The exception that ended the training loop, if one did. Its type goes on the run's tape.
        """
        if self.running and os.getpid() == self._pid:
            self._end_reason = "closed" if error is None else type(error).__name__
            self.agent_cost = self._rank.close(error)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close(error)

    def _check_epochs(self) -> None:
        if self.length.epochs and not self._rank.data.counts_passes:
            raise ConfigError(
                f"this run lasts {self.length}, but Atoll cannot count them in this script; loop over "
                "learner.batches(loader), or give the run a length in steps or tokens"
            )

    def _check_running(self) -> None:
        if self._failure:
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
            self.close(error)

    def _finish(self, end: End) -> bool:
        self.close()
        self._end_reason = end.reason or end.kind
        if end.kind == "terminated":
            raise SystemExit(EXIT_TERMINATED)
        if not end.ok:
            raise END_ERRORS[end.kind](end.reason)
        self._finished = True
        return False


@functools.cache
def _close_all_at_exit() -> None:
    """Make scripts that end without `close` leave the run too."""

    def close() -> None:
        for learner in running_learners():
            # Python sets last_value if an exception, such as Ctrl-C, ended the script.
            learner.close(getattr(sys, "last_value", None))

    atexit.register(close)
