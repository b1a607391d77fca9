"""Check an installed wheel: it has the compiled kernels and its data files, and completes a run without a framework."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from importlib.resources import files
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from atoll.learner.api import BaseLearner
from atoll.learner.arguments import JoinArguments
from atoll.learner.backend import ModelBackend
from atoll.learner.join import join_run
from atoll.protocol.config import Length
from atoll.tensors import kernels
from atoll.tensors.layout import Fragment, TensorSpec


class Vector(ModelBackend):
    """A model of one tensor."""

    def __init__(self) -> None:
        self.values = np.zeros(64, np.float32)

    def specs(self) -> tuple[TensorSpec, ...]:
        return (TensorSpec("w", self.values.shape, "float32"),)

    def read(self, part: Fragment) -> np.ndarray:
        return self.values.copy()

    def write(self, part: Fragment, values: np.ndarray) -> None:
        self.values[:] = values


def train() -> None:
    """Move all values toward 1."""
    model = Vector()
    learner = BaseLearner(model, join_run(model, JoinArguments(length=Length(steps=240))))
    while learner.running:
        model.values += 0.1 * (1 - model.values)
        time.sleep(0.01)  # steps must take long enough for merges to happen between them
        learner.exchange(tokens=1, loss=float(np.square(1 - model.values).mean()))


def check() -> None:
    assert "site-packages" in kernels.__file__, f"{kernels.__file__} does not come from a wheel"
    for name in ("py.typed", "monitor/page/page.html", "monitor/page/page.js", "learner/pytorch/data/_workers.abi3.so"):
        assert files("atoll").joinpath(name).is_file(), f"the wheel lacks {name}"
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "run")
        atoll = Path(sys.executable).with_name("atoll")
        options = ["--run", run, "--learners", "2", "--listen", "127.0.0.1:0", "--quiet"]
        subprocess.run([atoll, "run", *options, Path(__file__).resolve(), "train"], check=True, timeout=300)
        np.testing.assert_allclose(load_file(run / "model/model.safetensors")["w"], 1, atol=0.2)
    print("the wheel works")


if __name__ == "__main__":
    if sys.argv[1:] == ["train"]:
        train()
    else:
        check()
