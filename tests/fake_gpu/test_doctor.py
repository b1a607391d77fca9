"""`atoll doctor --train` on two GPUs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.fake_gpu import gpu_environ, needs_fake_gpu, python_path

pytestmark = [pytest.mark.slow, needs_fake_gpu]


def hide_packages(folder: Path, *names: str) -> None:
    """Make packages look missing to every Python process that has this folder in its path."""
    (folder / "sitecustomize.py").write_text(f"import sys\nsys.modules.update(dict.fromkeys({names!r}))\n")


@pytest.mark.parametrize("hidden", [(), ("transformers", "accelerate")], ids=["with the Trainer", "with plain loops"])
def test_all_trials_pass(start_atoll, tmp_path: Path, hidden: tuple[str, ...]) -> None:
    startup = tmp_path / "startup"
    startup.mkdir()
    hide_packages(startup, "deepspeed", *hidden)  # DeepSpeed compiles kernels of its own.
    doctor = start_atoll("doctor", "--train", PYTHONPATH=python_path(startup), **gpu_environ(2))
    output, _ = doctor.communicate(timeout=800)
    assert doctor.returncode == 0, output
    assert "GPU 1 of 2" in output
    assert output.count("on two ranks") == 2
