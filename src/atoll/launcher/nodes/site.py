"""Reads from a command how many nodes its learner has, and where they meet."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from atoll.common.jax_hosts import find_jax_hosts

DEFAULT_PORT = 29500
PORT_SHIFT = 1000
"""Distance of the head's port from torchrun's. The ports next to that often belong to other jobs."""
REMOTE_STARTERS = frozenset({"srun", "mpirun", "mpiexec", "ssh", "pdsh"})
"""With these in front of torchrun, one launcher starts all nodes."""
LAUNCH = re.compile(
    r"\b(?:torchrun|torch\.distributed\.(?:run|launch)|accelerate(?:[ -]|\.commands\.)launch)"
    r"(\s.*?)(?:\S\.py\b|\s-m\s|$)",
    re.DOTALL,
)
"""Matches the options of the launcher, up to the script."""
ADDRESS = re.compile(r"\[?([\w.:-]+?)]?(?::(\d+))?")
OPTION_NAMES = {
    "nnodes": ("nnodes", "nnode", "num_machines"),
    "node_rank": ("node_rank", "machine_rank"),
    "master_addr": ("master_addr", "main_process_ip"),
    "master_port": ("master_port", "main_process_port"),
    "rdzv_backend": ("rdzv_backend",),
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
    text = " ".join(command)
    if REMOTE_STARTERS & set(map(os.path.basename, text.split())):
        return None
    found = {name: environ.get(f"PET_{name.upper()}", "") for name in OPTION_NAMES} | _options_in(text)
    if not found["nnodes"]:
        return _jax_site(environ)
    backend = found["rdzv_backend"] or "static"
    host = found["master_addr"] or "127.0.0.1" * ("accelerate" not in text)
    nodes = re.fullmatch(r"(\d+)(:\1)?", found["nnodes"])
    place = ADDRESS.fullmatch(found["rdzv_endpoint"] or f"[{host}]:{found['master_port'] or DEFAULT_PORT}")
    if nodes is None or int(nodes[1]) < 2 or place is None or backend not in ("static", "c10d"):
        return None
    port = int(place[2] or 29400)
    node_rank = int(found["node_rank"]) if found["node_rank"].isdecimal() and backend == "static" else None
    return Site(int(nodes[1]), place[1], _head_port(port), node_rank)


def _jax_site(environ: Mapping[str, str]) -> Site | None:
    hosts = find_jax_hosts(environ)
    if hosts is None or hosts.nodes < 2:
        return None
    return Site(hosts.nodes, hosts.coordinator, _head_port(hosts.port or DEFAULT_PORT), hosts.node_rank)


def _head_port(master_port: int) -> int:
    if master_port + PORT_SHIFT < 2**16:
        return master_port + PORT_SHIFT
    return master_port - PORT_SHIFT


def _options_in(text: str) -> dict[str, str]:
    words = launch[1] if (launch := LAUNCH.search(text)) else ""
    patterns = {name: "|".join(spellings).replace("_", "[-_]") for name, spellings in OPTION_NAMES.items()}
    found = {name: re.search(rf"\s--(?:{pattern})[= ]+(\S+)", words) for name, pattern in patterns.items()}
    return {name: option[1].strip("'\"") for name, option in found.items() if option}
