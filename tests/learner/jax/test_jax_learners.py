"""JAX learners, and the commands of a syncer's machine, in environments that have only their declared dependencies."""

from __future__ import annotations

import os
import signal
import subprocess
import tomllib
import venv
from collections.abc import Callable, Iterator
from importlib.metadata import distribution
from pathlib import Path

import pytest
import torch
from packaging.requirements import Requirement
from safetensors.torch import load_file, save_model

import atoll
from atoll.errors import JoinError
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import SessionEndLine
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, merges, pid_of
from tests.support.paths import ROOT
from tests.support.real_runs import address_of

DEPENDENCIES = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
Command = Callable[..., subprocess.Popen[str]]


def link_packages(site: Path, requirements: list[str], seen: set[str], extras: frozenset[str] = frozenset()) -> None:
    for wanted in map(Requirement, requirements):
        applies = wanted.marker is None or any(wanted.marker.evaluate({"extra": each}) for each in {"", *extras})
        if applies and str(wanted) not in seen:
            seen.add(str(wanted))
            package = distribution(wanted.name)
            for name in {line.split(",")[0].split("/")[0] for line in package.read_text("RECORD").splitlines()}:
                if not (site / name).exists():
                    (site / name).symlink_to(package.locate_file(name))
            link_packages(site, package.requires or [], seen, frozenset(wanted.extras))


@pytest.fixture
def install(tmp_path: Path) -> Iterator[Callable[..., Command]]:
    """install(PACKAGES) returns a function that starts the Python of an environment with Atoll and these packages."""
    started = []

    def python(*words: str) -> subprocess.Popen[str]:
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        environ = os.environ | {"PYTHONPATH": str(ROOT / "src")}
        started.append(subprocess.Popen([tmp_path / "env/bin/python", *words], cwd=tmp_path, env=environ, **pipes))
        return started[-1]

    def create(*packages: str) -> Command:
        venv.create(tmp_path / "env", symlinks=True)
        link_packages(next(tmp_path.glob("env/lib/*/site-packages")), [*DEPENDENCIES, *packages], set())
        assert "needs torch: pip install torch" in output_of(python("-c", "import atoll; atoll.join"), status=1)
        return python

    yield create
    for process in started:
        with process:
            process.kill()


def output_of(process: subprocess.Popen[str], status: int = 0) -> str:
    output = process.communicate()[0]
    assert process.returncode == status, output
    return output


@pytest.mark.slow
def test_syncer__starts_from_a_file__resumes__and_is_pulled(install, tmp_path: Path) -> None:
    python = install()
    run = tmp_path / "run"
    output_of(python("-c", "from atoll.cli.main import COMMANDS; [__import__(f'atoll.cli.{n}') for n in COMMANDS]"))
    assert "can be a syncer, but no learner" in python("-m", "atoll", "doctor").communicate()[0]
    initial = torch.nn.Linear(400, 400).bfloat16()
    model = torch.nn.Linear(400, 400)
    save_model(initial, tmp_path / "init.safetensors")
    words = ("-m", "atoll", "syncer", "--run", "run", "--listen", "127.0.0.1:0")
    syncer = python(*words, "--init", "init.safetensors", "--steps", "100000", "--set", "bits=2", *FAST)
    wait_for((run / "ticket").exists, "the syncer listens", of=syncer)
    with atoll.join(model, torch.optim.SGD(model.parameters()), str(run)) as learner:
        assert torch.equal(model.weight, initial.weight.float())

        def trained(count: int) -> bool:
            model.weight.data += 0.01
            return learner.step(1) and len(merges(run)) >= count

        wait_for(lambda: trained(6), "six merges", of=syncer)
        syncer.kill()
        syncer.wait()
        before = merges(run)
        syncer = python(*words[:-2])
        wait_for(lambda: trained(len(before) + 3), "merges after the restart", of=syncer)
        output_of(python("-m", "atoll", "pause", "run"))  # Once its only learner has stopped, the run would end.
    output_of(python("-m", "atoll", "export", "run", "--to", "pulled"))
    assert (load_file(next(tmp_path.glob("pulled/*.safetensors")))["weight"] - initial.weight).mean() > 0.01


@pytest.mark.slow
def test_two_jax_learners__one_is_killed__and_pytorch_is_refused(install, tmp_path: Path) -> None:
    python = install("jax", "flax", "optax")
    run = tmp_path / "run"
    words = ("--run", "run", "--learners", "2", "--steps", "1000000", str(ROOT / "examples/flax_optax.py"))
    launcher = python("-m", "atoll", "run", *words)

    def merged(session: str) -> int:
        return sum(str(each.id.session) == session for line in merges(run) for each in line.merged)

    wait_for(
        lambda: len({each.id.session for line in merges(run) for each in line.merged}) == 2,
        "work of both learners",
        of=launcher,
    )
    os.kill(pid_of(run, "l2"), signal.SIGKILL)
    model = torch.nn.Linear(2, 2)
    with pytest.raises(JoinError, match="the run uses the framework 'jax', and the learner 'pytorch'"):
        atoll.join(model, torch.optim.SGD(model.parameters()), str(run))
    wait_for(lambda: merged("l2#3") >= 20, "work of the restarted learner", of=launcher)
    output_of(python("-m", "atoll", "stop", "run"))
    output_of(launcher)
    [loss] = {(run / f"logs/{name}.log").read_text().split("held-out loss")[1] for name in ("l1", "l2")}
    assert float(loss) < 3, "it begins at 4"


@pytest.mark.parametrize("plain_on", [pytest.param("cpu", marks=pytest.mark.slow), "none"], ids=["plain", "background"])
def test_jax__with_donated_sharded_and_stacked_arrays__never_recompiles(start, start_python, plain_on) -> None:
    settings = {
        "tokens": 240,
        "interval": 24,
        "fragments": 3,
        "learners": 8,
        "start_wait_ns": 0,
        "recipe_batch_tokens": 8,
    }
    address = address_of(start("syncer", settings=settings))
    output_of(
        start_python("-m", "tests.learner.jax.jax_checks", "run/model/model.safetensors", plain_on, ATOLL_JOIN=address)
    )


@pytest.mark.slow
@pytest.mark.parametrize("machines", ["aa", "ab"], ids=["one machine", "two machines"])
def test_jax__on_two_hosts__is_one_learner__and_never_recompiles(start, start_python, tmp_path, machines) -> None:
    syncer = start("syncer", settings={"steps": 240, "interval": 24, "fragments": 3, "merge": "average"})
    port = str(free_port())
    environ = {"ATOLL_JOIN": address_of(syncer), "JAX_COORDINATOR_IP": "127.0.0.1"}
    file = "run/model/model.safetensors"
    hosts = [
        start_python("-m", "tests.learner.jax.jax_hosts", str(process), port, file, ATOLL_MACHINE=machine, **environ)
        for process, machine in enumerate(machines)
    ]
    [steps] = {int(output_of(host).split()[-1]) for host in hosts}
    assert syncer.wait() == 0
    ends = (entry.record for entry in read_tape(tmp_path / "run/tape") if isinstance(entry.record, SessionEndLine))
    assert [each.tokens for each in ends] == [100 * steps]
    assert load_file(tmp_path / file)["layers"].shape == (6, 100, 320)


@pytest.mark.slow
def test_jax__statistics(start_python) -> None:
    output_of(
        start_python("-m", "pytest", "-p", "no:cacheprovider", str(Path(__file__).with_name("jax_statistics.py")))
    )
