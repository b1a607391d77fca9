"""The kind and the amount of data that a learner reports to the syncer."""

import logging
import numbers
from dataclasses import dataclass, field
from typing import NamedTuple, cast

from atoll.errors import ConfigError
from atoll.protocol.messages import DATA_WEIGHT_MAX, DATA_WEIGHT_MIN, Draw
from atoll.protocol.plan import NEW_RECIPE_COMMAND

_log = logging.getLogger("atoll")


class DataChoice(NamedTuple):
    """The arguments `shared` and `data_weight` of `atoll.join`. A weight of 0 means that none was given."""

    shared: bool = True
    weight: float = 0.0


def data_choice_of(shared: object, weight: object) -> DataChoice:
    """Check the arguments `shared` and `data_weight`. Raises ConfigError."""
    if not isinstance(shared, bool):
        raise ConfigError(f"shared={shared!r:.60} must be True or False")
    if weight is None:
        return DataChoice(shared)
    is_number = isinstance(weight, numbers.Real) and not isinstance(weight, bool)
    if not is_number or not DATA_WEIGHT_MIN <= cast(float, weight) <= DATA_WEIGHT_MAX:
        raise ConfigError(
            f"data_weight={weight!r:.60} must be a number between {DATA_WEIGHT_MIN:g} and {DATA_WEIGHT_MAX:g}, such "
            "as len(dataset)"
        )
    if shared:
        raise ConfigError(f"data_weight={weight} is for private data; also pass shared=False, or omit it")
    return DataChoice(shared, float(cast(float, weight)))


@dataclass(slots=True)
class DataUsage:
    """The properties of a learner's data that its reports carry."""

    choice: DataChoice = field(default_factory=DataChoice)
    has_private_loader: bool = False
    """Whether `batches` was called with shared=False."""
    is_private: bool = False
    """Whether the learner reports its data as its own. `decide_privacy` sets this."""
    weight: float = 0.0
    is_uneven: bool = False
    """Whether the batches may be unrepresentative of all data, as when the learner reads one topic for a long time."""
    draw: Draw | None = None
    """The order of the training loader, if other learners may read the same samples in another one."""
    loader_passes: float | None = None
    """Passes over the loader that `learner.batches` has yielded since the last step; None without a loader."""
    script_file: str | None = None
    """The newest file from `atoll.files`. The script reads it, so Atoll cannot see whether that fails."""

    def decide_privacy(self, *, is_divided: bool) -> None:
        """Decide at the first step whether the learner reports its data as private.

        The data is private if `join` got shared=False, or if a loader got shared=False and no other data is leased.
        """
        self.is_private = not self.choice.shared or (self.has_private_loader and not is_divided)
        self.weight = self.choice.weight

    def log_open_file(self) -> None:
        """Name the file that the script was reading when it failed."""
        if self.script_file is not None:
            _log.warning(
                "the script failed while it had %s from atoll.files; if that file is damaged, repair it, or remove "
                "it from the list at every site and use %s",
                self.script_file,
                NEW_RECIPE_COMMAND,
            )
