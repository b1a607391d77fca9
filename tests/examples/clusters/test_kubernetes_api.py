"""The Helm chart on a real API server with its controllers, from conda-forge. Without nodes, all pods stay pending."""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from atoll.syncer.serving.credentials import new_certificate
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.chart import CHART, Manifest, environment_of, tool
from tests.support.paths import ROOT

PREFIX = ROOT / "build" / "kubernetes"
PACKAGES = ("kubernetes-server", "kubernetes-client", "etcd")


def kubectl(*words: str) -> str:
    return tool(str(PREFIX / "bin/kubectl"), *words)


def objects(kind: str, *options: str) -> list[Manifest]:
    return list(json.loads(kubectl("get", kind, "--output=json", *options))["items"])


def ids_of(kind: str) -> set[str]:
    return {manifest["metadata"]["uid"] for manifest in objects(kind)}


def upgrade(values: str) -> None:
    tool("helm", "upgrade", "first", str(CHART), "--reuse-values", "--set", values)


def responds(path: str) -> bool:
    with contextlib.suppress(RuntimeError):
        return bool(kubectl("get", "--raw", path))
    return False


@contextlib.contextmanager
def daemon(name: str, *options: str) -> Iterator[subprocess.Popen[str]]:
    with (
        Path(f"{name}.log").open("w") as log,
        subprocess.Popen([PREFIX / "bin" / name, *options], stdout=log, stderr=log, text=True) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def write_credentials(port: int) -> None:
    token = secrets.token_hex()
    Path("tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    accounts = new_certificate()
    Path("accounts.key").write_bytes(accounts.key)
    Path("accounts.crt").write_bytes(accounts.certificate)
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "apiserver.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    Path("kubeconfig").write_text(json.dumps(config))


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if not (PREFIX / "bin/kube-apiserver").exists():
        tool("micromamba", "create", "-qy", "-c", "conda-forge", "-p", str(PREFIX), *PACKAGES)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    port = free_port()
    write_credentials(port)
    etcd = f"http://127.0.0.1:{free_port()}"
    etcd_options = (
        f"--listen-client-urls={etcd}",
        f"--advertise-client-urls={etcd}",
        "--listen-peer-urls=http://127.0.0.1:0",
    )
    server_options = (
        f"--etcd-servers={etcd}",
        f"--secure-port={port}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",  # it refuses a loopback address
        "--cert-dir=.",
        "--token-auth-file=tokens.csv",
        "--service-account-issuer=test",
        "--service-account-key-file=accounts.crt",
        "--service-account-signing-key-file=accounts.key",
    )
    controller_options = (
        "--kubeconfig=kubeconfig",
        "--secure-port=0",
        "--leader-elect=false",
        "--controllers=job,deployment,replicaset,statefulset,serviceaccount,garbagecollector",
    )
    with daemon("etcd", *etcd_options), daemon("kube-apiserver", *server_options) as server:
        wait_for(lambda: responds("/readyz"), "the API server", of=server)
        with daemon("kube-controller-manager", *controller_options) as controllers:
            wait_for(lambda: objects("serviceaccounts"), "the controllers", of=controllers)
            yield


@pytest.mark.slow
def test_large_job_of_the_guide__gets_pods_that_find_their_first_node(cluster: None) -> None:
    [values] = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/guide/clusters.md").read_text(), re.DOTALL)
    Path("8b.yaml").write_text(values)
    tool("helm", "install", "first", str(CHART), "--values=8b.yaml")
    wait_for(lambda: len(objects("pods")) == 18, "two learners of eight pods, a syncer and a standby")

    [service] = objects("services", "--field-selector=metadata.name=first-learners")
    assert service["spec"]["clusterIP"] == "None"
    environs = {}
    for pod in objects("pods", f"--selector=app={service['spec']['selector']['app']}"):
        assert pod["spec"]["subdomain"] == "first-learners"
        dns_name = f"{pod['spec']['hostname']}.first-learners"
        environs[dns_name] = environment_of(pod["spec"]["containers"][0], pod["metadata"])
    assert len({(environ["ATOLL_NAME"], environ["PET_NODE_RANK"]) for environ in environs.values()}) == 16
    for environ in environs.values():
        first_node = environs[environ["PET_MASTER_ADDR"]]
        assert (first_node["ATOLL_NAME"], first_node["PET_NODE_RANK"]) == (environ["ATOLL_NAME"], "0")

    kubectl("delete", "pods", "--selector=learner=first-0,batch.kubernetes.io/job-completion-index=3")
    wait_for(lambda: len(objects("pods")) == 18, "the lost pod is replaced")
    upgrade("standby=false,learners=1,image=other")
    wait_for(lambda: len(objects("pods")) == 9, "one learner and the syncer are left")


@pytest.mark.slow
def test_upgrades__replace_only_what_has_changed(cluster: None) -> None:
    tool("helm", "install", "first", str(CHART), "--set", "expectedLearners=2,learners=1")
    wait_for(lambda: len(objects("pods")) == 2, "a learner and the syncer")
    first_pods = ids_of("pods")
    access = kubectl("get", "secret", "first-access", "--output=jsonpath={.data}")

    with pytest.raises(RuntimeError, match="add --reuse-values"):
        tool("helm", "upgrade", "first", str(CHART), "--set", "learners=2")
    upgrade("learners=2")
    wait_for(lambda: ids_of("pods") > first_pods, "a second learner beside the first")
    assert objects("statefulsets")[0]["metadata"]["generation"] == 1

    for values in (
        "image=other",
        "nodesPerLearner=3",
        "dataClaim=corpus,checkpointClaim=saved",
        "lowPriority=true",
        "learnerPod.nodeSelector.pool=gpu,learnerEnv[0].name=NCCL_DEBUG,learnerEnv[0].value=INFO",
    ):
        jobs = ids_of("jobs")
        upgrade(values)
        assert ids_of("jobs").isdisjoint(jobs), values
    wait_for(lambda: len(objects("pods")) == 7, "only the pods of the newest jobs are left")

    jobs = ids_of("jobs")
    upgrade("ingress.host=a.org,ingress.className=nginx,ingress.tlsSecret=web,syncerOptions={--tokens=2B}")
    assert ids_of("jobs") == jobs
    assert kubectl("get", "secret", "first-access", "--output=jsonpath={.data}") == access

    tool("helm", "install", "berlin", str(CHART), "--set", "ticketSecret=ticket,learners=1")
    wait_for(lambda: objects("pods", "--selector=learner=berlin-0"), "a learner of another run")
