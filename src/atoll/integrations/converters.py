"""Finds the installed converter for `atoll export --like MODULE:CONFIG`."""

from __future__ import annotations

from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from typing import Protocol

from atoll.errors import ConfigError

GROUP = "atoll.converters"


class Converter(Protocol):
    """Converts one recipe's model. Its constructor takes MODULE:CONFIG, and raises ConfigError for other programs."""

    def save(self, file: Path, folder: Path, file_bytes_max: int) -> None:
        """Write a run's model file to a new folder for `from_pretrained`, in files of at most this size."""


def converter_for(like: str) -> Converter:
    """Return the first converter that accepts this recipe. Raises ConfigError with the reason of each."""
    reasons = []
    for entry in entry_points(group=GROUP):
        try:
            return _create(entry, like)
        except ConfigError as error:
            reasons.append(str(error))
    if not reasons:
        raise ConfigError(f"like={like!r} needs a converter, but none is installed; install Atoll with pip")
    raise ConfigError(". Also, ".join(reasons))


def _create(entry: EntryPoint, like: str) -> Converter:
    try:
        converter: Converter = entry.load()(like)
    except ConfigError:
        raise
    except Exception as error:  # A plugin may raise anything, and must not hide the other converters.
        raise ConfigError(f"the converter {entry.value} is broken ({error!r}); repair or uninstall it") from error
    return converter
