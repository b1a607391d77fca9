"""Installs torchft, and sets up its DiLoCo."""

import socket
import subprocess
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

ROOT = Path(__file__).parents[3]
PREFIX = ROOT / "build" / "torchft"
PYTHON = PREFIX / "bin" / "python"
LIGHTHOUSE = PREFIX / "bin" / "torchft_lighthouse"
INTERVAL = 24
FRAGMENTS = 2


def install() -> None:
    """Install torchft 0.2.0 and the pinned PyTorch, once. Its wheels end at Python 3.13, which micromamba brings."""
    if LIGHTHOUSE.exists():
        return
    subprocess.run(["micromamba", "create", "-qy", "-c", "conda-forge", "-p", PREFIX, "python=3.13", "pip"], check=True)
    packages = "torch", "numpy", "safetensors", "-r", Path(__file__).with_name("requirements.txt")
    subprocess.run([PYTHON, "-m", "pip", "install", "--quiet", "-c", ROOT / "constraints.txt", *packages], check=True)


def version() -> str:
    script = "from importlib.metadata import version; print(version('torchft'))"
    return subprocess.check_output([PYTHON, "-c", script], text=True).strip()


def manager_of(
    model: nn.Module, optimizer: torch.optim.Optimizer, host: str, name: str, timeout_s: float, **options: Any
) -> Any:
    """Create the manager of one replica. `timeout_s` limits its collectives."""
    from torchft import Manager, ProcessGroupGloo

    def load(loaded: dict[str, Any]) -> None:
        model.load_state_dict(loaded["model"])
        optimizer.load_state_dict(loaded["optimizer"])

    socket.gethostname = lambda: host  # torchft serves its checkpoints under this name.
    store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=timeout_s)),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1,
        replica_id=name,
        connect_timeout=timedelta(seconds=1),  # A longer one lets the backoff grow while the lighthouse is down.
        quorum_retries=100,  # With the default of 0, all sites fail when the lighthouse is lost.
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        hostname=host,
        init_sync=False,  # All sites start from the same seed.
        **options,
    )
    manager.store = store  # The store must live as long as the manager.
    return manager


def diloco(
    manager: Any,
    layers: Sequence[nn.Module],
    optimizer: torch.optim.Optimizer,
    *,
    outer_lr: float,
    outer_momentum: float,
    delay_steps: int,
    alpha: float,
) -> Any:
    """Return streaming DiLoCo, as a context manager that hooks into the optimizer."""
    from torchft.local_sgd import DiLoCo

    fragments = [nn.ModuleList(layers[first::FRAGMENTS]) for first in range(FRAGMENTS)]
    outer = [torch.optim.SGD(each.parameters(), outer_lr, outer_momentum, nesterov=True) for each in fragments]
    overlap = {"fragment_sync_delay": delay_steps, "fragment_update_alpha": alpha, "use_bucketization": True}
    return DiLoCo(manager, fragments, optimizer, outer, sync_every=INTERVAL, **overlap)
