"""Reads from a command how many nodes its learner has, and where they meet."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

PORT_SHIFT = 1000
"""Distance of the head's port from torchrun's. The ports next to that often belong to other jobs."""
REMOTE_STARTERS = frozenset({"srun", "mpirun", "mpiexec", "ssh", "pdsh"})
"""With these in front of torchrun, one launcher starts all nodes."""
OPTION_NAMES = {
    "nnodes": ("nnodes", "num_machines"),
    "node_rank": ("node_rank", "machine_rank"),
    "master_addr": ("master_addr", "main_process_ip"),
    "master_port": ("master_port", "main_process_port"),
    "rdzv_endpoint": ("rdzv_endpoint",),
}
"""Options of torchrun, each with its name in `accelerate launch`."""


class Site(NamedTuple):
    """Where the nodes of a learner meet."""

    nodes: int
    host: str
    port: int
    node_rank: int | None
    """None if torchrun's rendezvous assigns it."""


def site_of(command: Sequence[str], environ: Mapping[str, str]) -> Site | None:
    """Return the site of a command that starts one of a fixed number of nodes; None for any other command."""
    found = {name: environ.get(f"PET_{name.upper()}", "") for name in OPTION_NAMES}
    text = " ".join(command)
    if REMOTE_STARTERS & set(map(os.path.basename, text.split())):
        return None
    if launch := re.search(r"\b(torchrun|torch\.distributed\.(run|launch)|accelerate[ -]launch)\s.*", text, re.DOTALL):
        for name, spellings in OPTION_NAMES.items():
            if option := re.search(rf"\s--(?:{'|'.join(spellings).replace('_', '[-_]')})[= ]+(\S+)", launch[0]):
                found[name] = option[1].strip("'\"")
    address = found["rdzv_endpoint"] or f"{found['master_addr'] or '127.0.0.1'}:{found['master_port'] or 29500}"
    nodes = re.fullmatch(r"(\d+)(:\1)?", found["nnodes"])
    place = re.fullmatch(r"\[?([\w.:-]+?)]?(?::(\d+))?", address)
    if nodes is None or int(nodes[1]) < 2 or place is None:
        return None
    port, node_rank = int(place[2] or 29400), int(found["node_rank"]) if found["node_rank"].isdecimal() else None
    return Site(int(nodes[1]), place[1], port + (PORT_SHIFT if port + PORT_SHIFT < 2**16 else -PORT_SHIFT), node_rank)
