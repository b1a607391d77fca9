"""The steps that a pretraining program in PyTorch must take as a learner."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import atoll
from atoll.errors import ConfigError
from atoll.learner.initial_weights import declare_weights
from atoll.learner.pytorch.api import Learner
from atoll.learner.pytorch.optim.undone_state import expect_rollbacks
from atoll.plugin.attach import record_training_done
from atoll.plugin.job import Job
from atoll.plugin.trainers import (
    ParentCheckpoint,
    all_gather,
    learner_name,
    mark_checkpoint_on_failure,
    process_rank,
    resumable,
)
from atoll.protocol.initial_weights import InitialWeights


class TorchJob(Job):
    """One training of a PyTorch program as a learner. Create it, and call its methods, on all ranks.

    Load the checkpoint and train inside `with job:`. An exception there makes the launcher restart the program. If the
    block ends before the run does, the learner uploads its work, and the run waits for the next job.

    Args:
        title: The program's name, for the console.
    """

    def __init__(self, title: str) -> None:
        super().__init__(title, learner_name(None), process_rank, all_gather)
        self._learner: Learner | None = None
        self._is_entered = False
        self._resumed: str | os.PathLike[str] | None = None
        self._has_skipped_checkpoint = False
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._is_entered = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self._cleanup.__exit__(kind, error, trace)
            return
        with self._cleanup:
            self._leave()
        record_training_done()

    def _leave(self) -> None:
        """End as planned. A job without any step has failed instead, because the next job would repeat it."""
        learner = self._learner
        if learner is None:
            raise ConfigError(f"{self._title} has ended without joining; its integration must call job.join")
        if learner.running and learner.steps == 0:
            raise ConfigError(f"{self._title} has ended without a step; its integration must call learner.step")
        learner.leave()

    def _check_entered(self, method: str) -> None:
        if not self._is_entered:
            raise ConfigError(f"the integration of {self._title} must call job.{method} inside `with job:`")

    def should_resume(self, checkpoint: str | os.PathLike[str] | None, optimizers: Sequence[Any]) -> bool:
        """Return whether to load the learner's newest checkpoint, and prepare the optimizers for it.

        A checkpoint is skipped if some ranks cannot see it, or if an earlier start failed soon after loading it. That
        costs only the optimizer's state. The next checkpoint must then still become the newest.

        Args:
            checkpoint: The newest one in the `checkpoint_folder`, or else in the `parent_folder`, or else None.
            optimizers: The optimizers that will load it. Without this preparation, a distributed checkpoint would lose
                their state at every restart after a rollback.
        """
        self._check_entered("should_resume")
        self._check_not_joined("should_resume")
        if checkpoint is not None and self._is_parents(checkpoint):
            checkpoint = ParentCheckpoint(checkpoint)
        self._resumed = resumable(checkpoint)
        if self._resumed is None:
            self._has_skipped_checkpoint = checkpoint is not None
            return False
        self._watch_checkpoint()
        expect_rollbacks(optimizers, self._resumed)
        return True

    def _is_parents(self, checkpoint: str | os.PathLike[str]) -> bool:
        return self._parent_folder is not None and Path(checkpoint).is_relative_to(self._parent_folder)

    def _watch_checkpoint(self) -> None:
        self._cleanup.enter_context(mark_checkpoint_on_failure(self._resumed, lambda: self._learner))

    def join(
        self,
        model: Any,
        optimizers: Any,
        *,
        steps: int,
        weights: InitialWeights,
        settings: Mapping[str, object],
        tokenizer: Any = None,
        like: str | None = None,
        folder: str | None = None,
        **arguments: Any,
    ) -> Learner:
        """Join the run, after the program has loaded its checkpoint.

        Args:
            model: The model, or a list of this rank's pipeline stages.
            optimizers: Its optimizer, or a list of them.
            steps: The config's length. It applies if `divide_batch` has returned no share.
            weights: `random_weights()`, `loaded_weights(...)` or `missing_weights(...)`, for the program's first start.
            settings: Values that change what the weights mean, such as the base of RoPE, by name. A site that differs
                from the run in one of them is refused.
            tokenizer: A tokenizer of Hugging Face, SentencePiece or tiktoken, whose vocabulary must agree too.
            like: The value of `atoll export --like` for this job, if the integration has a converter.
            folder: Where this learner saves, for the console.
            **arguments: Other arguments of `atoll.join`, such as `data_group` and `resumed_step`.

        Returns:
            The learner. Call its `step` after each step of the optimizers, before the program saves or validates.

        Raises:
            ConfigError: An argument is invalid.
            JoinError: The syncer does not answer, or refuses this site.
        """
        self._check_entered("join")
        if not self._has_skipped_checkpoint:  # `resumable` has declared those weights as missing.
            declare_weights(weights)
        program = self._begin_join(steps, tokenizer, settings, like, folder)
        learner: Learner = program.join(atoll.join, model, optimizers, **arguments)
        self._learner = self._cleanup.enter_context(learner)
        self._watch_checkpoint()  # Again, so that the mark precedes the learner's closing, which a kill may cut short.
        return learner

    def batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Return this rank's batches of a loader, which no other learner gets. They last until the run is over.

        Args:
            loader: A `DataLoader`, the result of `mixed_loader`, or anything else that `learner.batches` accepts.
        """
        assert self._learner is not None, "call job.join before job.batches"
        batches = self._learner.batches(loader, by=self._learner.divide_by)
        self._cleanup.callback(batches.close)
        return batches
