"""How a machine is divided among its learners."""

import math
import os
import socket
from pathlib import Path

import pytest

from atoll.launcher.children.child import Backoff, Child
from atoll.launcher.environment import HOOK, gpus_of, learner_environment, share_of, sharing_notice, spare_gpus
from atoll.launcher.processes import Processes
from atoll.learner.machine.shutdown import StopCost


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
    assert sharing_notice(environ, 3).endswith("if memory runs out, use --learners 2")
    own = learner_environment(environ, 2, 3)
    assert (own["CUDA_VISIBLE_DEVICES"], own["OMP_NUM_THREADS"]) == ("4", "7")
    assert own["XLA_PYTHON_CLIENT_PREALLOCATE"] == "false"


def test_backoff__grows_and_gives_up_after_three_failures_in_a_row() -> None:
    backoff = Backoff()
    assert [backoff.count_exit(has_worked=each) for each in (0, 0, 1, 0, 0, 0)] == [0.5, 1.0, 0.5, 0.5, 1.0, None]
    assert [Backoff(failures=n, failures_max=None).count_exit(has_worked=False) for n in (3, 2000)] == [4.0, 60.0]


def test_error_of_several_ranks__is_that_of_the_first_to_fail(tmp_path) -> None:
    (tmp_path / "log").write_text(
        "[rank3]: torch.OutOfMemoryError: full\n[rank0]: atoll.errors.RankError: rank 3 ended\n"
    )
    assert Child(name="a", command=[], log=tmp_path / "log", environ={}).last_error() == "torch.OutOfMemoryError: full"


def test_eight_gpus__share_the_cores_and_ports__and_the_evaluation_gets_the_spare_ones(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("atoll.launcher.environment.usable_cores", lambda: 200)
    environ = {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5,6,7"}
    assert learner_environment(environ, 0, 1)["OMP_NUM_THREADS"] == "25"
    assert [spare_gpus(environ, learners)["CUDA_VISIBLE_DEVICES"] for learners in (2, 3)] == ["", "6,7"]
    assert "leave 2 of 8 GPUs unused" in sharing_notice(environ, 3)
    scripts = Processes(run_dir=tmp_path, environ=environ).scripts(["true"], "ab", 1)
    assert all(int(each.child.environ["PET_MASTER_PORT"]) for each in scripts)
    assert all(each.child.environ["MASTER_PORT"] == each.child.environ["PET_MASTER_PORT"] for each in scripts)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["--master-port={}", "--rdzv-backend=c10d --rdzv-endpoint=127.0.0.1:{} --local-addr=127.0.0.1"]
)
def test_torchrun_of_one_node__avoids_the_port_of_another_site(start_python, options: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other_site:
        words = options.format(other_site.getsockname()[1]).split()
        torchrun = start_python("-m", "torch.distributed.run", *words, "--no-python", "true", PYTHONPATH=HOOK)
        output, _ = torchrun.communicate(timeout=120)
    assert torchrun.returncode == 0, output


@pytest.mark.slow
def test_accelerate_of_one_machine__avoids_the_port_of_another_site(start_python) -> None:
    code = (
        "from accelerate.commands import launch\n"
        "arguments = launch.launch_command_parser().parse_args(['x'])\n"
        "print(launch._validate_launch_command(arguments)[0].main_process_port)"
    )
    with socket.create_server(("127.0.0.1", 0)) as other_site:
        busy_port = other_site.getsockname()[1]
        output, _ = start_python("-c", code, PYTHONPATH=HOOK, PET_MASTER_PORT=str(busy_port)).communicate(timeout=120)
    assert int(output.split()[-1]) != busy_port


BOUND_RANK = """
import os, pathlib, psutil, torch, atoll
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
model = torch.nn.Linear(2, 2)
with atoll.join(model, torch.optim.SGD(model.parameters()), steps=1) as learner:
    [agent] = psutil.Process().children()
    pathlib.Path("cores").write_text(str(len(agent.cpu_affinity())))
    while learner.step(1):
        model.bias.data += 0.01
"""


def test_torchrun__waits_at_least_as_long_as_the_last_upload_may_take(tmp_path) -> None:
    [script] = Processes(run_dir=tmp_path, environ={}).scripts(["true"], "a", 8)
    slowest = StopCost(step_s=600, upload_s=math.inf, round_s=0, is_certain=True)
    assert int(script.child.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]) >= slowest.timeout_s


def test_torchrun__keeps_the_users_own_timeout(tmp_path) -> None:
    [script] = Processes(run_dir=tmp_path, environ={"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "90"}).scripts(["true"], "a", 8)
    assert script.child.environ["TORCH_ELASTIC_SHUTDOWN_TIMEOUT"] == "90"


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
def test_the_agent_of_a_rank_that_is_bound_to_one_core__may_use_all(start_atoll, tmp_path) -> None:
    (tmp_path / "bound.py").write_text(BOUND_RANK)
    launcher = start_atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "bound.py")
    assert launcher.wait(120) == 0, launcher.communicate()[0]
    assert (tmp_path / "cores").read_text() == str(len(os.sched_getaffinity(0)))
