"""examples/clusters/kubernetes: the chart is valid, and its containers run as a cluster would run them.

No cluster was available. The slow test starts the commands of the chart with the restrictions of their containers: user
1000, a read-only root, 64 MB of /dev/shm.
"""

from __future__ import annotations

import base64
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from atoll.common.bucket import location_of
from tests.support.launched_runs import SCRIPT, merges
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.waiting import wait_for

CHART = ROOT / "examples" / "clusters" / "kubernetes"
TOOLS = Path(sys.executable).parent
CONTAINER = """
mount --make-rprivate /
mount -t proc proc /proc
mount -t tmpfs -o size=64m tmpfs /dev/shm
for name in access runs; do mount --bind "$FOLDER/$name" /$name; done
cd "$PYTHONPATH"
mount -t tmpfs -o mode=1777 tmpfs /tmp
case "$PYTHONPATH" in /tmp/*) mkdir -p "$PYTHONPATH"; mount --no-canonicalize --bind . "$PYTHONPATH";; esac
cd /
mount -o remount,bind,ro /
exec setpriv --reuid=1000 --regid=1000 --clear-groups "$@"
"""
"""Sets up a container. Its empty /tmp would hide a clone that lies there, so that clone is mounted again."""


def tool(*words: str) -> str:
    done = subprocess.run([str(TOOLS / words[0]), *words[1:]], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_chart__is_what_kubernetes_takes(tmp_path: Path) -> None:
    tool("helm", "lint", "--strict", str(CHART))
    rendered = tmp_path / "all.yaml"
    options = "syncerOptions={--set,merge=average},ingress.host=a.org,ingress.className=nginx,ingress.tlsSecret=web"
    rendered.write_text(tool("helm", "template", "first", str(CHART), "--set", f"{options},lowPriority=true"))
    tool("kubernetes-validate", "--strict", str(rendered))
    for words in ("merge=average", "kind: Ingress", "--address=https://a.org/first", "path: /first"):
        assert words in rendered.read_text()
    objects = {each["kind"]: each for each in yaml.safe_load_all(rendered.read_text())}
    assert (
        objects["Job"]["spec"]["template"]["spec"]["priorityClassName"] == objects["PriorityClass"]["metadata"]["name"]
    )
    assert rendered.read_text().count("priorityClassName") == 1, "the syncer keeps its priority"
    plain = tool("helm", "template", "first", str(CHART))
    assert "Ingress" not in plain
    assert "riority" not in plain


@pytest.mark.slow
def test_chart__with_a_bucket__ties_the_syncer_to_no_node(tmp_path: Path) -> None:
    rendered = tmp_path / "all.yaml"
    rendered.write_text(
        tool("helm", "template", "first", str(CHART), "--set", "bucket.url=s3://b/r,bucket.secret=keys")
    )
    tool("kubernetes-validate", "--strict", str(rendered))
    [syncer] = [each for each in yaml.safe_load_all(rendered.read_text()) if each["kind"] == "Deployment"]
    pod = syncer["spec"]["template"]["spec"]
    assert {"name": "runs", "emptyDir": {}} in pod["volumes"]
    assert pod["containers"][0]["envFrom"] == [{"secretRef": {"name": "keys"}}]


@pytest.mark.slow
def test_chart__another_image_makes_another_job() -> None:
    """Kubernetes refuses to change the pods of a job, but not their number."""

    def job(*options: str) -> str:
        rendered = yaml.safe_load_all(tool("helm", "template", "first", str(CHART), *options))
        return str(next(each["metadata"]["name"] for each in rendered if each["kind"] == "Job"))

    assert job() == job("--set", "learners=8")
    assert job() != job("--set", "image=other")


class Pods:
    """Starts the containers of the rendered chart as processes, with their commands, variables and restrictions."""

    def __init__(self, folder: Path, *options: str) -> None:
        self._folder = folder
        documents = list(yaml.safe_load_all(tool("helm", "template", "first", str(CHART), *options)))
        self._kinds = {document["kind"]: document for document in documents}
        for name in ("access", "runs"):
            (folder / name).mkdir()
            Path("/", name).mkdir(exist_ok=True)
        os.chown(folder / "runs", 1000, 1000)
        self._secret = {key: base64.b64decode(value) for key, value in self._kinds["Secret"]["data"].items()}
        for name, value in self._secret.items():
            (folder / "access" / name).write_bytes(value)
        self._started: list[subprocess.Popen[bytes]] = []

    def start(self, kind: str, **replaced: str) -> subprocess.Popen[bytes]:
        """Start the container of a StatefulSet or a Job. replaced: texts in its command that this machine lacks."""
        [container] = self._kinds[kind]["spec"]["template"]["spec"]["containers"]
        environ = {"PATH": f"{TOOLS}:{os.environ['PATH']}", "FOLDER": str(self._folder), "PYTHONPATH": str(ROOT)}
        environ |= {name: value for name, value in os.environ.items() if "envFrom" in container and "AWS_" in name}
        for variable in container["env"]:
            environ[variable["name"]] = self._value(variable, environ)
        words = [*container["command"], *container["args"]]
        for old, new in replaced.items():
            words = [word.replace(old, new) for word in words]
            environ = {name: value.replace(old, new) for name, value in environ.items()}
        capable = CONTAINER.replace("setpriv", "setpriv --inh-caps=+dac_read_search --ambient-caps=+dac_read_search")
        with (self._folder / f"{kind}.log").open("w") as log:
            process = subprocess.Popen(
                ["unshare", "--mount", "--pid", "--fork", "bash", "-ec", capable, "container", *words],
                env=environ, cwd=self._folder, stdout=log, stderr=log,
            )  # fmt: skip
        self._started.append(process)
        return process

    def _value(self, variable: dict[str, Any], environ: dict[str, str]) -> str:
        if "value" in variable:
            return str(variable["value"]).replace("$(INDEX)", environ.get("INDEX", ""))
        source = variable["valueFrom"]
        return self._secret[source["secretKeyRef"]["key"]].decode() if "secretKeyRef" in source else "0"

    def close(self) -> None:
        for process in self._started:
            for child in psutil.Process(process.pid).children() if process.poll() is None else ():
                child.kill()  # the first process of a namespace takes the others with it
            process.wait()


@pytest.fixture
def pods(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Pods]:
    if os.getuid() or shutil.which("unshare") is None:
        pytest.skip("needs root")
    started = Pods(
        tmp_path,
        "--set",
        getattr(request, "param", "steps=60"),
        "--set",
        "syncerOptions={--set,interval=8,--set,fragments=2}",
    )
    yield started
    started.close()


@pytest.mark.slow
def test_containers__of_an_unprivileged_user_train(pods: Pods, tmp_path: Path) -> None:
    here = {"first-syncer": "127.0.0.1", ":7700": f":{free_port()}", ":7790": f":{free_port()}"}
    syncer = pods.start("StatefulSet", **here)
    wait_for((tmp_path / "runs/main/tape").exists, "the syncer has begun", of=syncer)
    learner = pods.start("Job", **here, **{"=8": "=1", "train.py": str(SCRIPT)})
    assert learner.wait(120) == 0, (tmp_path / "Job.log").read_text()
    assert merges(tmp_path / "runs/main")
    assert (tmp_path / "runs/main/model/model.safetensors").exists()
    assert syncer.poll() is None, "it keeps the model at hand"


@pytest.mark.slow
@pytest.mark.parametrize("pods", ["steps=100000,bucket.url=s3://runs/first,bucket.secret=keys"], indirect=True)
def test_syncer__of_a_run_in_a_bucket__comes_back_in_an_empty_pod(s3, pods: Pods, tmp_path: Path) -> None:
    here = {"first-syncer": "127.0.0.1", ":7700": f":{free_port()}", ":7790": f":{free_port()}"}
    run = location_of("s3://runs/first")
    syncer = pods.start("Deployment", **here)
    learner = pods.start("Job", **here, **{"=8": "=1", "train.py": str(SCRIPT)})
    wait_for(lambda: merges(run), "a merge", of=syncer)
    psutil.Process(syncer.pid).children()[0].kill()
    syncer.wait()
    shutil.rmtree(tmp_path / "runs/atoll")
    pods.start("Deployment", **here)
    wait_for(lambda: merges(run)[-1].version.term == 2, "a merge of the new pod", of=learner)
