"""A small model in the test's own process, and a syncer for it."""

from __future__ import annotations

import torch

from tests.support.processes.child import Start

SETTINGS = {"steps": 10_000, "interval": 4, "fragments": 2, "heartbeat_interval_ns": 100_000_000}


def serving(start: Start) -> str:
    """Start a syncer, and return its address."""
    syncer = start("syncer", settings=SETTINGS)
    port = syncer.expect("listening")["port"]
    return f"127.0.0.1:{port}"


def small_model() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)
