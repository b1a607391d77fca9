"""Renders the Helm chart, and runs its containers as processes of this machine."""

from __future__ import annotations

import base64
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import yaml

from atoll.testing.ports import free_port
from tests.support.paths import ROOT, SCRIPTS

CHART = ROOT / "examples" / "clusters" / "kubernetes"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
CONTAINER = """
mount --make-rprivate /
mount -t proc proc /proc
{mounts}
cd "$PYTHONPATH"
mount -t tmpfs -o mode={tmp_mode} tmpfs /tmp
case "$PYTHONPATH" in /tmp/*) mkdir -p "$PYTHONPATH"; mount --no-canonicalize --bind . "$PYTHONPATH";; esac
cd {working_dir}
mount -o remount,bind,ro /
exec setpriv --inh-caps=+dac_read_search --ambient-caps=+dac_read_search --reuid=1000 --regid=1000 --clear-groups "$@"
"""
"""Sets up a container. Its empty /tmp would hide a clone that lies there, so that clone is mounted again."""

Manifest = dict[str, Any]


def tool(name: str, *words: str) -> str:
    """Run a program and return its output. Skips the test if it is missing, and raises RuntimeError if it fails."""
    program = shutil.which(name, path=PATH)
    if program is None:
        pytest.skip(f"needs {name}")
    done = subprocess.run([program, *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stdout + done.stderr)
    return done.stdout


def render(*values: str) -> list[Manifest]:
    return list(yaml.safe_load_all(tool("helm", "template", "first", str(CHART), "--set", ",".join(values))))


def of_kind(manifests: list[Manifest], kind: str) -> list[Manifest]:
    return [manifest for manifest in manifests if manifest["kind"] == kind]


def expand(text: str, environ: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda match: environ[match[1]], text)


def environment_of(container: Manifest, metadata: Manifest) -> dict[str, str]:
    """Return a container's variables, as the kubelet computes them from its pod's metadata."""
    environ: dict[str, str] = {}
    for variable in container.get("env", []):
        if "value" in variable:
            environ[variable["name"]] = expand(variable["value"], environ)
        else:
            path = variable["valueFrom"]["fieldRef"]["fieldPath"]
            [(section, key)] = re.findall(r"metadata\.(\w+)\['(.+)']", path)
            environ[variable["name"]] = metadata[section][key]
    return environ


class Pods:
    """Starts pods with their commands, variables and volumes, as user 1000 on a read-only root.

    The image's working directory is tests/scripts. Each claim is the folder of its name.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = {name: free_port() for name in ("first-syncer", "first-standby", "torchrun")}
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self.secrets: dict[str, dict[str, bytes]] = {}

    def install(self, *values: str) -> list[Manifest]:
        """Render the chart, and keep its Secret."""
        manifests = render(*values)
        for secret in of_kind(manifests, "Secret"):
            files = {key: base64.b64decode(value) for key, value in secret["data"].items()}
            self.secrets[secret["metadata"]["name"]] = files
        return manifests

    def start(self, workload: Manifest, index: int = 0) -> subprocess.Popen[bytes]:
        """Start a new pod of a StatefulSet, a Deployment or a Job."""
        name = workload["metadata"]["name"]
        template = workload["spec"]["template"]
        metadata = {
            "name": name,
            "labels": template["metadata"]["labels"] | {"batch.kubernetes.io/job-name": name},
            "annotations": {"batch.kubernetes.io/job-completion-index": str(index)},
        }
        volumes = {volume["name"]: self._create_volume(volume) for volume in template["spec"]["volumes"]}
        for claim in workload["spec"].get("volumeClaimTemplates", []):
            volumes[claim["metadata"]["name"]] = self._create_folder(claim["metadata"]["name"])
        for container in template["spec"].get("initContainers", []):
            assert self._start_container(container, metadata, volumes).wait(60) == 0
        [container] = template["spec"]["containers"]
        return self._start_container(container, metadata, volumes)

    def _create_folder(self, name: str) -> Path:
        folder = self._folder / name
        folder.mkdir(exist_ok=True)
        os.chown(folder, 1000, 1000)
        return folder

    def _create_volume(self, volume: Manifest) -> Path:
        if "persistentVolumeClaim" in volume:
            return self._create_folder(volume["persistentVolumeClaim"]["claimName"])
        folder = self._create_folder(f"{volume['name']}-{len(self._logs)}")
        if "secret" in volume:
            files = self.secrets[volume["secret"]["secretName"]]
            all_items = [{"key": key, "path": key} for key in files]
            for item in volume["secret"].get("items", all_items):
                (folder / item["path"]).write_bytes(files[item["key"]])
        return folder

    def _start_container(
        self, container: Manifest, metadata: Manifest, volumes: dict[str, Path]
    ) -> subprocess.Popen[bytes]:
        name = metadata["name"]
        environ = {key: self._on_loopback(value, name) for key, value in environment_of(container, metadata).items()}
        words = [*container["command"], *container.get("args", [])]
        words = [self._on_loopback(expand(word, environ), name) for word in words]
        environ |= {"PATH": PATH, "PYTHONPATH": str(ROOT)}
        environ["ATOLL_MACHINE"] = f"node-{len(self._logs)}"  # The chart gives each pod of a learner its own node.
        if "envFrom" in container:
            environ |= {key: value for key, value in os.environ.items() if key.startswith("AWS_")}
        setup = _setup_script(container, volumes)
        command = ["unshare", "--mount", "--pid", "--fork", "bash", "-ec", setup, "container", *words]
        log = self._folder / f"{name}-{len(self._logs)}.log"
        with log.open("w") as file:
            process = subprocess.Popen(command, env=environ, stdout=file, stderr=file)
        self._logs[process] = log
        return process

    def _on_loopback(self, text: str, workload: str) -> str:
        """Replace the cluster's addresses with those of this machine."""
        text = text.replace("0.0.0.0:7700", f"{workload}:7700").replace("0.0.0.0:7790", "127.0.0.1:0")
        text = text.replace(f"{workload}-0.first-learners", "127.0.0.1").replace("29500", str(self._ports["torchrun"]))
        return re.sub(r"(first-\w+):7700", lambda match: f"127.0.0.1:{self._ports[match[1]]}", text)

    def log_of(self, pod: subprocess.Popen[bytes]) -> str:
        return self._logs[pod].read_text()

    def close(self) -> None:
        for pod in self._logs:
            if pod.poll() is None:
                first_process(pod).kill()  # Killing a namespace's first process kills all of its processes.
            pod.wait()
            print(self.log_of(pod)[-3000:])  # pytest shows this only if the test failed.


def first_process(pod: subprocess.Popen[bytes]) -> psutil.Process:
    """Return the process that Kubernetes would signal."""
    return psutil.Process(pod.pid).children()[0]


def _setup_script(container: Manifest, volumes: dict[str, Path]) -> str:
    mounts = []
    for mount in container["volumeMounts"]:
        if mount["mountPath"] != "/tmp":
            options = "X-mount.mkdir,bind,ro" if mount.get("readOnly") else "X-mount.mkdir,bind"
            mounts.append(shlex.join(["mount", "-o", options, str(volumes[mount["name"]]), mount["mountPath"]]))
    has_tmp = any(mount["mountPath"] == "/tmp" for mount in container["volumeMounts"])
    working_dir = shlex.quote(container.get("workingDir", str(SCRIPTS)))
    return CONTAINER.format(mounts="\n".join(mounts), tmp_mode="1777" if has_tmp else "755", working_dir=working_dir)
