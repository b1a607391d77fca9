"""Keeps a fork's trainer out of the checkpoints of its parent (R54)."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from atoll.learner.recipe_share import fetch_options
from atoll.plugin.attach import has_trained
from atoll.plugin.program import expected_run
from atoll.plugin.trainers import all_gather, highest, process_rank, run_of


class ForkFolders(NamedTuple):
    """The folders of a fork's learner whose usual folder belongs to another run."""

    run_id: str
    usual: Path
    parent_run_id: str
    """The run whose checkpoints in the usual folder supply the first state of the optimizer."""

    @property
    def own(self) -> Path:
        """The folder in which the fork saves."""
        return self.usual / self.run_id


def fork_folders(folder: Path, given: Mapping[str, Any]) -> ForkFolders | None:
    """Return None if a learner can save in its usual `folder`. Call on all ranks, with the arguments of `join`.

    Raises:
        JoinError: The syncer does not answer, or refuses this site.
    """
    run_id = expected_run(given)
    if run_id and folder.name == run_id:  # An earlier call has chosen this subfolder.
        folder = folder.parent
    owner = run_of(folder)
    [may_be_foreign] = highest(owner not in ("", run_id))
    if not may_be_foreign:
        return None
    [is_done] = highest(has_trained())
    if is_done:  # Such a trainer only evaluates or exports. A fork's training has created its subfolder.
        has_subfolder = run_id != "" and (folder / run_id).is_dir()
        return ForkFolders(run_id=run_id, usual=folder, parent_run_id=owner) if has_subfolder else None
    options = fetch_options(process_rank(), all_gather, given.get("address"))
    if not options.parent_run_id or owner == options.run_id:
        return None
    return ForkFolders(run_id=options.run_id, usual=folder, parent_run_id=options.parent_run_id)
