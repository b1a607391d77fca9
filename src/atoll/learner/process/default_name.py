"""The name of a learner whose script gives none.

A learner that is started again gets the same name, so that its row in status and dashboard goes on. Learners of one
machine get different ones: each process holds its name as an abstract Unix socket, which disappears with the process.
"""

from __future__ import annotations

import os
import re
import socket
import uuid
from contextlib import suppress
from hashlib import blake2b

NAME_LENGTH_MAX = 64
HOST_LENGTH_MAX = 24
"""Leaves room for a number and a site."""
TRIES = 1000
_held: dict[str, socket.socket] = {}


def hold_default_name() -> str:
    """Return a free name of this machine, and hold it until `release_name`."""
    # Machines often have equal host names, such as "localhost", but hardly ever equal network cards.
    machine = blake2b(uuid.getnode().to_bytes(8), digest_size=2).hexdigest()
    host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()) or "learner"
    with suppress(OSError):  # a sandbox may lack such sockets, and the agent's start reports a lack of descriptors
        for number in range(1, TRIES):
            tail = f"-{machine}" + (f"-{number}" if number > 1 else "")
            name = host[:HOST_LENGTH_MAX] + tail
            holder = socket.socket(socket.AF_UNIX)
            try:
                holder.bind(f"\0atoll-{name}")
            except OSError:  # another learner has this name
                holder.close()
            else:
                _held[name] = holder
                return name
    return host[:HOST_LENGTH_MAX] + f"-{os.getpid()}"


def process_name() -> str:
    """Return the name that this process holds already, or else hold one."""
    return next(iter(_held), None) or hold_default_name()


def release_name(name: str) -> None:
    """Let another learner have this name, at any site. Does nothing if it was given by the user."""
    if (holder := _held.pop(name.partition("@")[0], None)) is not None:
        holder.close()
