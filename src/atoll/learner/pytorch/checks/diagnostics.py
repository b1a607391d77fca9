"""Runs the checks that look for mistakes in a training script. A check that crashes is switched off."""

import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from torch import Tensor

from atoll.errors import ConfigError
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.early_copies import EarlyCopies
from atoll.learner.pytorch.checks.first_batches import FirstBatches
from atoll.learner.pytorch.checks.model_monitor import ModelMonitor
from atoll.learner.pytorch.checks.open_loaders import OpenLoaders
from atoll.learner.pytorch.checks.optimizer_weights import OptimizerWeights
from atoll.protocol.messages import Report
from atoll.protocol.validation import one_line
from atoll.tensors.layout import Layout

_log = logging.getLogger("atoll")


class Guarded[Check]:
    """Runs a check, and switches it off if it raises anything but a ConfigError."""

    def __init__(self, topic: str, create: Callable[[], Check], *, enabled: bool = True) -> None:
        self._topic = topic
        self._check: Check | None = None
        if enabled:
            self._check = self._attempt(create)

    def __call__[Result](self, use: Callable[[Check], Result]) -> Result | None:
        """Return `use(check)`, or None if the check is switched off."""
        check = self._check
        return None if check is None else self._attempt(lambda: use(check))

    def close(self) -> None:
        """Switch the check off, and remove its hooks from the model."""
        check = self._check
        self._check = None
        if check is not None and hasattr(check, "close"):
            with contextlib.suppress(Exception):
                check.close()

    def _attempt[Result](self, work: Callable[[], Result]) -> Result | None:
        try:
            return work()
        except ConfigError:
            raise
        except Exception as error:
            reason = one_line(f"{type(error).__name__}: {error}")
            _log.warning("the check for %s failed and is switched off; training continues (%s)", self._topic, reason)
            self.close()
            return None


class Diagnostics:
    """All checks of one rank. Those that read values run only on the leader, and only where reading is free."""

    def __init__(self, backend: TorchBackend, layout: Layout, optimizers: Sequence[Any], *, leads: bool) -> None:
        model = backend.model
        self._may_sample = leads and backend.reads_without_waiting
        steps_model_weights = self._may_sample and not backend.tensors.has_masters
        self._monitor = Guarded("changes to the model", lambda: ModelMonitor(model, layout, optimizers))
        self._optimizer = Guarded(
            "weights in the optimizer", lambda: OptimizerWeights(optimizers), enabled=steps_model_weights
        )
        self._copies = Guarded("copies of the model", lambda: EarlyCopies(model))
        self._batches: FirstBatches | None = None
        self._loaders = OpenLoaders()
        self._model = model
        self._leads = leads
        self._has_stepped = False

    def after_join(self, exchanged: Iterable[Tensor]) -> None:
        """Record that these tensors of the model hold the run's values."""
        self._copies(lambda check: check.after_join(exchanged))

    def watch_batches(self, *, is_seeded: bool) -> None:
        """Begin the check for identical batches, which a script needs if it draws them itself."""
        if self._leads:
            self._batches = FirstBatches(self._model, self._loaders, is_seeded=is_seeded, may_sample=self._may_sample)

    def after_batch(self) -> None:
        """Run the checks of a batch."""
        if self._batches is not None:
            self._batches.after_batch()
        elif self._has_stepped:
            self._loaders.close()

    def after_optimizer_step(self, step: int, progress: float) -> None:
        """Run the checks of an optimizer step."""
        self._has_stepped |= step > 0
        self._optimizer(OptimizerWeights.after_step)
        self._monitor(lambda check: check.after_step(step))
        self._copies(lambda check: check.after_step(step, progress))

    def watch_update(self, fragment: int, write: Callable[[], None]) -> None:
        """Call `write`, which updates a fragment. Sample the fragment before and after, to detect an undone update."""
        if self._may_sample:
            self._monitor(lambda check: check.updates.before_update(fragment))
        write()
        self._monitor(lambda check: check.updates.after_update(fragment))
        self._optimizer(OptimizerWeights.after_update)

    def add_to(self, report: Report) -> Report:
        """Return the report with the checksum that the syncer compares between learners."""
        batches = 0 if self._batches is None else self._batches.checksum()
        return replace(report, first_batches=batches)

    def close(self) -> None:
        """Remove all hooks from the model."""
        self._monitor.close()
        self._copies.close()
        self._loaders.close()
        if self._batches is not None:
            self._batches.close()
