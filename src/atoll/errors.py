"""Errors that a user can cause or must see.

Each message is one line: what is wrong, the value, and the remedy. The command line prints it to stderr and exits
with status 2, without a traceback.
"""

import json
import re
from collections.abc import Iterable
from difflib import get_close_matches
from importlib.util import find_spec
from typing import Any

from atoll.common.endings import Ending

BITS_MAX = 63
SHOWN_MAX = 60
SCHEME = re.compile(r"[a-z][a-z0-9+.-]*://|(s3|gs|az)(:|//)", re.IGNORECASE)
"""The start of a URL. A typo such as `s3:/bucket` matches too, so that it does not silently name a local directory."""
DOWNLOAD_FIRST = "download the model first: atoll export URL --to DIR"
EXIT_BAD_INPUT = 2
EXIT_NO_GPU = 3
"""Exit status of a self-check of `atoll doctor` that has passed, but has found only the CPU."""
SAME_VERSION = "install the same version on both"


class AtollError(Exception):
    """Base class of Atoll's errors."""

    ending = Ending.FAILED
    """The ending of a learner that raises this error. Its launcher decides by it whether to restart the script."""


class ConfigError(AtollError):
    """A setting, or two settings together, cannot work."""

    ending = Ending.MISTAKE


class DataError(AtollError):
    """Training data is missing, unreadable, empty or too short."""


class DataUnreachableError(DataError):
    """No file of a source can be reached, as during an outage of its bucket or its disk."""

    ending = Ending.DATA_UNREACHABLE


class LayoutError(AtollError):
    """Two models do not have the same tensors, or a model cannot be split as asked."""


class JoinError(AtollError):
    """A learner cannot join: there is no syncer, its name is in use, or run, version or model differ."""


class SyncerGoneError(JoinError):
    """No syncer answers at the address, or one of its shards does not."""

    ending = Ending.SYNCER_ABSENT


class NotServedError(SyncerGoneError):
    """A syncer answers, but serves no model, because the run is paused or over."""


class RefusedError(JoinError):
    """The run will never accept this learner: its model or its version differs, or its ticket is no longer valid."""

    ending = Ending.REFUSED


class CannotStartError(RefusedError):
    """The first learner's model does not fit the run's options, or the memory or disk of its syncer."""

    ending = Ending.CANNOT_START


class _QuietExit(SystemExit):
    """Ends a script without a traceback. SystemExit would take the message for its code, and exit with status 1."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.code = None


class RunOverError(JoinError, _QuietExit):
    """The run had ended before this learner joined. Uncaught, this ends the script with status 0."""

    ending = Ending.RUN_OVER


class PlanError(RefusedError, _QuietExit):
    """Raised by `join` or `step`: the script must restart. Uncaught, this ends it without a traceback."""


class NewPlanError(PlanError):
    """The script must restart: for a new plan, for another share of the batch, or to read its stream again."""

    ending = Ending.NEW_PLAN


class OtherPlanError(PlanError):
    """The script's length, batch or model settings differ from the run's plan."""

    ending = Ending.OTHER_PLAN


class SyncerLostError(AtollError):
    """Raised by `step` after `offline_timeout_s` without a syncer, or if the learner finishes the run offline.

    The model, with this learner's unmerged work, was saved to the file that the message names.
    """


class EvictedError(AtollError):
    """Raised by `step`: a newer learner has taken this name, or this site's ticket was revoked or has expired."""


class RunError(AtollError):
    """A run directory or a run cannot be used as asked."""

    @property
    def damage(self) -> str:
        """The description of the problem, without the remedy."""
        return str(self)


class RankError(RunError):
    """Another rank of this learner has failed or ended."""

    def __init__(self, text: str, origin: str = "") -> None:
        super().__init__(text)
        self.origin = origin
        """The error that the other rank has reported, such as "KeyError on rank 3"; empty if it has reported none."""


class DamagedError(RunError):
    """Files of a run are damaged or gone."""

    def __init__(self, damage: str) -> None:
        super().__init__(
            f"{damage}; restore the file from a copy, or continue from the newest intact checkpoint with "
            "`atoll fork RUN NEW`"
        )
        self._damage = damage

    @property
    def damage(self) -> str:
        """The description of the problem, without the remedy."""
        return self._damage


class FencedError(RunError):
    """Another syncer has taken over the run, so this one must end."""


class NothingMergedError(RunError):
    """A run has no model yet: nobody has joined it, or the first learner is still uploading its weights."""


class OvertakenError(RunError):
    """A checkpoint was replaced while it was read. Try again later."""


class FinishedError(AtollError):
    """`step` was called after it had returned False."""


class DivergedError(AtollError):
    """The loss of this learner is not finite."""


class DataKindError(ConfigError):
    """The run refuses this learner's data: it differs, repeats another's, or has another `shared` or `data_weight`.

    The same error stops a learner whose frozen base model differs from the others'.
    """

    ending = Ending.REFUSED


class OtherDataError(DataKindError):
    """The script's first data is not in the run's plan. `atoll run` retries it, because the owner may confirm it."""

    ending = Ending.OTHER_PLAN


class OptimizerError(ConfigError):
    """Raised by `step`: the optimizer updates tensors other than those that Atoll exchanges."""

    ending = Ending.REFUSED


class WasteError(ConfigError):
    """Raised by `join` or `step`: the script wastes or spoils this learner's work, and a restart would not help."""

    ending = Ending.REFUSED


# ---------------------------------------------------------------- parts of a message


def shown(value: Any) -> str:
    """Format a value from a file for a one-line message."""
    if isinstance(value, bool | str):
        text = json.dumps(value, ensure_ascii=False)
    elif isinstance(value, dict):
        text = "a table"
    elif isinstance(value, list):
        text = "a list"
    elif isinstance(value, int) and value.bit_length() > BITS_MAX:
        text = "a number of more than 63 bits"
    else:
        text = str(value)
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX - 3]}..."


def check_local(name: str, path: object, remedy: str = "give a path on this machine") -> None:
    """Raise ConfigError if a path is a URL. The rest of the URL is not quoted, because it may hold a password."""
    url = SCHEME.match(path) if isinstance(path, str) else None
    if url is not None:
        raise ConfigError(f"{name}={url[0]}... is a URL, which is not supported here; {remedy}")


def check_assertions() -> None:
    """Raise ConfigError under `python -O`, which would disable the assertions that enforce the protocol."""
    if not __debug__:
        raise ConfigError("python -O leaves out Atoll's checks; start it without -O and PYTHONOPTIMIZE")


def is_installed(package: str) -> bool:
    """Return whether an optional package is installed, without importing it."""
    spec = find_spec(package)
    # `find_spec` also finds a plain folder with the package's name, but a folder has no origin.
    return spec is not None and spec.origin is not None


def require(package: str, purpose: str) -> None:
    """Raise RunError unless an optional package is installed."""
    if not is_installed(package):
        raise RunError(f"{purpose} needs {package}: pip install {package}")


def nearest(word: str, known: Iterable[str]) -> str:
    """Return advice for a misspelled word: the most similar known one, or else a list of all."""
    words = list(known)
    close = get_close_matches(word, words, n=1)
    return f"did you mean {close[0]!r}?" if close else f"use one of {', '.join(words)}"
