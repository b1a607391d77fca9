"""How a machine is divided among its learners."""

import os
import time
from pathlib import Path

import pytest

from atoll.launcher.child import Backoff, Child
from atoll.launcher.environment import gpus_of, learner_environment, share_of, sharing_notice


@pytest.mark.slow
def test_gpus__those_of_the_environment_or_all(tmp_path: Path) -> None:
    for name in ("nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm", "null"):
        (tmp_path / name).touch()
    (tmp_path / "nvidia2").mkdir()  # a folder cannot be opened, like a GPU of another job
    assert gpus_of({}, tmp_path).names == ["0", "1"]
    assert gpus_of({"CUDA_VISIBLE_DEVICES": "3, GPU-5a"}, tmp_path).names == ["3", "GPU-5a"]
    assert not any(gpus_of({"CUDA_VISIBLE_DEVICES": none}, tmp_path).names for none in ("", "-1"))
    assert gpus_of({}, tmp_path / "none").names == []


@pytest.mark.parametrize(
    ("driver", "variable"),
    [("dxg", "CUDA_VISIBLE_DEVICES"), ("kfd", "HIP_VISIBLE_DEVICES"), ("dri", "ZE_AFFINITY_MASK")],
)
def test_gpus__of_any_vendor__are_counted_by_torch(driver: str, variable: str, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / driver).touch()
    (tmp_path / "torch.py").write_text(
        f"class version: hip = {driver == 'kfd'}\n"
        f"class cuda: device_count = lambda: {2 * (driver != 'dri')}\n"
        "class xpu: device_count = lambda: 2\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert gpus_of({}, tmp_path) == (variable, ["0", "1"])
    assert learner_environment({variable: "4,5"}, 1, 2)[variable] == "5"


@pytest.mark.parametrize(
    ("gpus", "learners", "shares"),
    [("01234567", 2, ["0123", "4567"]), ("012", 2, ["0", "1"]), ("01", 3, ["0", "1", "0"]), ("", 2, ["", ""])],
)
def test_gpus__each_learner_has_a_share(gpus: str, learners: int, shares: list[str]) -> None:
    assert ["".join(share_of(list(gpus), learner, learners)) for learner in range(learners)] == shares


def test_learners__that_share_gpus_are_warned() -> None:
    environ = {"CUDA_VISIBLE_DEVICES": "4,5", "OMP_NUM_THREADS": "7"}
    assert sharing_notice(environ, 2) is None
    assert sharing_notice(environ, 3) == "3 learners share 2 GPUs; each will be slower"
    own = learner_environment(environ, 2, 3)
    assert (own["CUDA_VISIBLE_DEVICES"], own["OMP_NUM_THREADS"]) == ("4", "7")
    assert own["XLA_PYTHON_CLIENT_PREALLOCATE"] == "false"


@pytest.mark.parametrize(
    ("error", "has_worked", "restarts"),
    [
        ("atoll.errors.JoinError: the syncer at a:1 refused: the run cannot start: memory=1 MiB", False, 0),
        ("TypeError: no", True, 10),  # a single bad batch may cause this
        ("TypeError: no", False, 0),
        ("[rank1]: NameError: no", False, 0),
        ("atoll.errors.JoinError: the syncer at a:1 refused: another model", False, 4),
        ("atoll.errors.JoinError: no syncer answers", False, 10),
    ],
)
def test_restart__of_what_cannot_work__is_given_up(tmp_path, error: str, has_worked: bool, restarts: int) -> None:
    """restarts: of ten that would be needed; each time it lives for a minute."""
    child = Child(name="l1", command=["sh", "-c", f"echo '{error}'; exit 1"], log=tmp_path / "log", environ=os.environ)
    child.start()
    assert child.wait(time.monotonic() + 10)
    child.started_s -= 60
    assert sum(child.schedule_restart(has_worked=has_worked) is not None for _ in range(10)) == restarts


def test_backoff__grows_and_gives_up_after_five_quick_failures() -> None:
    backoff = Backoff()
    assert [backoff.after(1.0) for _ in range(5)] == [0.5, 1.0, 2.0, 4.0, None]
    backoff = Backoff()
    assert [backoff.after(lived_s) for lived_s in (1.0, 1.0, 3600.0, 1.0)] == [0.5, 1.0, 0.5, 0.5]
    assert [Backoff(quick=quick, quick_max=None).after(0.1) for quick in (3, 20)] == [4.0, 60.0]
