"""The steps that every pretraining program must take as a learner, in any framework."""

import os
from collections.abc import Callable, Mapping
from typing import Any, ClassVar

from atoll.common.script_state import own_folder, shares_data
from atoll.errors import ConfigError
from atoll.learner.checkpoint_folders import run_folder, sibling_folder
from atoll.learner.recipe_share import AllGather, BatchShare, ConfigRecipe, fetch_options, fetch_share
from atoll.method.batch_share import SiteBatch
from atoll.plan.model_settings import HINT, VALUE_LENGTH_MAX
from atoll.plugin.program import Program, expected_run, name_tracker_runs, own_name
from atoll.protocol.config import Length


class Job:
    """One training of a program as a learner. Create it, and call its methods, on all ranks.

    `rank` returns the number of this process among the site's, whose ranks may connect only later.
    """

    has_begun: ClassVar[bool] = False
    """Whether this process has a job. If so, the hook tolerates a few steps of an optimizer before the join."""

    def __init__(self, title: str, name: str, rank: Callable[[], int], all_gather: AllGather) -> None:
        Job.has_begun = True
        name_tracker_runs(name)
        self.name = name
        """Name of this learner in the run."""
        self._title = title
        self._rank = rank
        self._all_gather = all_gather
        self._share: BatchShare | None = None
        self._has_joined = False
        self._parent_folder: str | None = None

    @property
    def run_id(self) -> str:
        """Id of the run that this job will join."""
        return expected_run({})

    @property
    def shares_data(self) -> bool:
        """Whether the run divides the data and stores the position in it. False with `--private-data`."""
        return shares_data()

    @property
    def batch(self) -> SiteBatch | None:
        """This site's first share of the recipe's batch; None unless `divide_batch` has returned one."""
        return None if self._share is None else self._share.batch

    def own_name(self, text: str) -> str:
        """Return `text` with the learner's name as its suffix, for a run in a tracker."""
        return own_name(text, self.name)

    def own_folder(self, folder: str | os.PathLike[str]) -> str:
        """Return this learner's subfolder of a folder or URL, so that learners do not overwrite each other's files."""
        return own_folder(folder, self.name)

    def checkpoint_folder(self, folder: str | os.PathLike[str]) -> str:
        """Return a subfolder for this learner and this run, so that no checkpoint of another run is resumed."""
        return run_folder(folder, self.name, self.run_id)

    def parent_folder(self, folder: str | os.PathLike[str]) -> str | None:
        """Return the parent run's `checkpoint_folder` if this run is a fork, or else None. Call this on all ranks.

        A learner without a checkpoint of its own resumes the newest one there. It must not write there.

        Args:
            folder: This run's `checkpoint_folder`.

        Raises:
            JoinError: The syncer does not answer, or refuses this site.
        """
        parent_run_id = fetch_options(self._rank(), self._all_gather).parent_run_id
        if parent_run_id:
            self._parent_folder = sibling_folder(folder, self.name, parent_run_id)
        return self._parent_folder

    def divide_batch(
        self, configured: SiteBatch, *, batch_tokens: int | None, steps: int = 0, tokens: int = 0, elastic: bool = False
    ) -> SiteBatch | None:
        """Fetch this site's share of the recipe's batch. Call this once the ranks are connected.

        With a share, the run translates the optimizer and lasts for the recipe's tokens. Each step then counts as
        that share, whatever `learner.step` reports.

        Args:
            configured: This site's parallelism, and the micro-batch in its config.
            batch_tokens: The config's global batch; None if it states only a batch per device.
            steps: The config's length in steps.
            tokens: The config's length, if it is in tokens instead.
            elastic: The program reads `learner.accumulation` for every step, and so needs no restart for a new share.

        Returns:
            The batch to write to the config. None if the config must stay as it is, as with `--keep-recipe`.

        Raises:
            ConfigError: The recipe's batch is unknown or implausible, or the job has joined already.
            JoinError: The syncer does not answer, or refuses this site.
        """
        self._check_not_joined("divide_batch")
        length = Length(steps=steps, tokens=tokens)
        recipe = ConfigRecipe(site_batch=configured, batch_tokens=batch_tokens, length=length, is_elastic=elastic)
        self._share = fetch_share(recipe, self._rank(), self._all_gather)
        return self.batch

    def should_adopt(self) -> bool:
        """Return whether to resume a checkpoint of plain training, because the run has `--adopt` and no model yet.

        Call this on all ranks. Whatever the answer, describe that checkpoint to `join` with `half_trained`.

        Raises:
            JoinError: The syncer does not answer, or refuses this site.
        """
        return fetch_options(self._rank(), self._all_gather).awaits_checkpoint

    def _check_not_joined(self, method: str) -> None:
        if self._has_joined:
            raise ConfigError(f"the integration of {self._title} calls job.{method} after job.join; call it before")

    def _begin_join(
        self, steps: int, tokenizer: Any, settings: Mapping[str, object], like: str | None, folder: str | None
    ) -> Program:
        """Return the description with which this job joins. From now on, it cannot change."""
        self._has_joined = True
        if like is not None and len(ascii(like)) > VALUE_LENGTH_MAX:
            like = "MODULE:CONFIG"
        return Program(
            length={"steps": steps},
            recipe=None if self._share is None else self._share.recipe,
            tokenizer=tokenizer,
            settings={HINT: self._title if like is None else like, **settings},
            title=self._title,
            announces=self._rank() == 0,
            folder=folder,
        )
