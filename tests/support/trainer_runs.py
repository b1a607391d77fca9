"""Inputs and checks for runs of trainers and their command-line tools."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch

import atoll

RUN = ("run", "--run", "run", "--set", "interval=8", "--set", "fragments=2", "--listen", "127.0.0.1:0")
TEXTS = ["".join(chr(65 + (start + n) % 26) for n in range(8)) for start in range(520)]
NEEDS_TOOLS = pytest.mark.skipif(not all(map(find_spec, ("trl", "jsonargparse"))), reason="needs trl and jsonargparse")


def assert_is_merged(model: Any, folder: Path) -> None:
    saved = [parameter.clone() for parameter in model.parameters()]
    atoll.load(model, folder / "run/model/model.safetensors")
    torch.testing.assert_close(saved, list(model.parameters()), rtol=0.01, atol=1e-3)
