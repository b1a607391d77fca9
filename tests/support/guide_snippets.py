"""Snippets of the guides, and the variables that they expect."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from tests.support.paths import ROOT


def way_back(site: str, run_id: str, step_folder: str) -> str:
    """Return the guide's lines for a return to plain torchtitan, with only their placeholders replaced."""
    section = (ROOT / "docs/guide/long-runs.md").read_text().partition("## Return to plain torchtitan")[2]
    snippet = section.partition("```python\n")[2].partition("```")[0]
    return snippet.replace("NAME", site).replace("RUN_ID", run_id).replace("step-HIGHEST", step_folder)


def names() -> dict[str, Any]:
    """Return the variables that a user's script defines before a snippet."""
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = torch.randn(8, 4)
    targets = torch.randint(2, (8,))
    loader = [(inputs, targets)] * 3
    return {
        "model": model, "optimizer": optimizer, "loader": loader, "torch": torch,
        "loss_of": nn.functional.cross_entropy, "inputs": inputs,
        "targets": targets, "loss": torch.tensor(1.0), "fresh_model": nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)),
    }  # fmt: skip
