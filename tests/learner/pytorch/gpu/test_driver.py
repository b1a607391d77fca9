"""The functions of the GPU's driver. tests/fake_gpu/test_graphs.py calls them on a GPU."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.pytorch.gpu import driver


def test_rocm__uses_the_function_of_hip(monkeypatch: pytest.MonkeyPatch) -> None:
    libraries = {torch._C.__file__: {"hipStreamCreateWithFlags": print}}
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(driver.ctypes, "CDLL", libraries.get)
    assert driver._load_function.__wrapped__(cuda="cuStreamCreate", hip="hipStreamCreateWithFlags") is print
