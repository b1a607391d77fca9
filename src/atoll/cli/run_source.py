"""Finds a run for the commands that work with its store or with a ticket."""

from __future__ import annotations

import os
import re
from pathlib import Path

from atoll.common.bucket import Location, is_bucket, location_of
from atoll.errors import ConfigError
from atoll.protocol.ticket import JOIN, OVER, is_ticket, source_of

ADDRESS = re.compile(r"[^/]+:[0-9]{1,5}|https?://.+")


def run_source(where: str) -> Location | str:
    """Return a run's directory or bucket, or as a string the ticket or address of its syncer. Default: ATOLL_JOIN."""
    if not where and not os.environ.get(JOIN):
        raise ConfigError(f"give the directory of a run, or set {JOIN} to its ticket")
    if not where or is_ticket(where):
        where = source_of(where or None)
        if where == OVER:
            raise ConfigError("this ticket's run is over; give its directory or bucket instead")
        return Path(where) if os.path.isdir(where) else where
    is_address = ADDRESS.fullmatch(where) and not is_bucket(where) and not os.path.exists(where)
    return where if is_address else location_of(where, "run")
