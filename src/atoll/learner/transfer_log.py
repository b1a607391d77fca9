"""Shows the progress of the transfers for which a script waits: at the start and at the end of a run."""

from __future__ import annotations

import logging

from atoll.common.units import format_quantity
from atoll.protocol.messages import SeedProgress

_log = logging.getLogger("atoll")

EVERY_S = 10.0
WAITS = {"parameters": "loading the model", "finish": "uploading the last work and loading the final model"}


class TransferLog:
    """Follows one wait. moved_bytes: the agent's counter. Times are those of time.monotonic()."""

    def __init__(self, fragments: int, moved_bytes: int, now_s: float) -> None:
        self._fragments = fragments
        self._first_bytes = self._moved_bytes = moved_bytes
        self._begun_s = self._moved_s = self._logged_s = now_s
        self._seed: SeedProgress | None = None

    @property
    def busy_s(self) -> float:
        """Time from the start of the wait until bytes last moved. It does not count toward a timeout."""
        return self._moved_s - self._begun_s

    def seed_moved(self, seed: SeedProgress, now_s: float) -> None:
        self._seed, self._moved_s = seed, now_s

    def update(self, cause: str, loaded: int, moved_bytes: int, now_s: float) -> None:
        """Log a line if one is due. loaded: the number of fragments that the wait has brought."""
        if moved_bytes > self._moved_bytes:
            self._moved_bytes, self._moved_s = moved_bytes, now_s
        if cause not in WAITS or self._moved_s < self._logged_s + EVERY_S:
            return
        if self._seed is None or loaded:
            size = format_quantity(moved_bytes - self._first_bytes, "size")
            _log.warning("%s: %d of %d fragments loaded, %s transferred", WAITS[cause], loaded, self._fragments, size)
        else:
            name, done = self._seed.name, self._seed.fragments
            _log.warning("%s is uploading the initial model: %d of %d fragments", name, done, self._fragments)
        self._logged_s, self._seed = now_s, None
