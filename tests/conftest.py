"""For all tests: one thread of torch per process, busy machines fail nothing, and long files go first."""

import gc
import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from atoll.common.script_events import EVENTS_FILE
from tests.groups import GROUPS, group_of
from tests.support.durations import load_durations, store_durations
from tests.support.processes.child import Process, Start

# Several processes with several threads each wait for one another.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
# With only one thread per device, JAX's collectives on CPUs deadlock once a loop runs far ahead, even without Atoll.
os.environ.setdefault("PJRT_NPROC", "8")
settings.register_profile("atoll", max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("nightly", settings.get_profile("atoll"), max_examples=1000)
settings.load_profile("atoll")

TESTS = Path(__file__).parent


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """start("syncer", settings={...}) | start("learner", address=..., name=...)."""
    started: list[Process] = []

    def begin(kind: str, environ: dict[str, str] | None = None, **options: Any) -> Process:
        if kind == "syncer":
            options.setdefault("run_dir", str(tmp_path / "run"))
        state = {EVENTS_FILE: str(tmp_path / "logs" / "state")}  # a learner without a syncer saves its model above it
        process = Process(kind, state | (environ or {}), **options)
        started.append(process)
        return process

    yield begin
    for process in started:
        ended = process.popen.poll()
        process.kill()
        print(f"{process.kind}: exit status {ended}\n{process.errors[-3000:]}")  # pytest shows it where a test failed


@pytest.fixture
def start_python(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """start_python(WORDS, VARIABLE=...): a Python process in tmp_path, which ends with the test."""
    started = []
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("ATOLL_")}

    def start(*words: str, stderr: int = subprocess.STDOUT, **environ: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, *words],
            cwd=tmp_path,
            env=inherited
            | {"PYTHONPATH": os.pathsep.join([str(TESTS / "support" / "startup"), *filter(None, sys.path)])}
            | environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with process:
            process.kill()  # the keepers of `atoll run` end the rest


@pytest.fixture
def start_atoll(start_python: Callable[..., subprocess.Popen[str]]) -> Callable[..., subprocess.Popen[str]]:
    """start_atoll(WORDS, VARIABLE=...): `atoll WORDS` as a process."""
    return lambda *words, **environ: start_python("-m", "atoll", *words, **environ)


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[subprocess.Popen[bytes]]:
    """A real S3 server, which this process and those of `start_python` reach. Name it before that fixture."""
    from atoll.common.files import bucket_client
    from tests.support.s3 import minio, s3_server

    if minio() is None:
        pytest.skip("needs minio or micromamba")
    with s3_server(tmp_path / "s3") as (server, environ):
        for name, value in (environ | {"XDG_STATE_HOME": str(tmp_path / "state")}).items():
            monkeypatch.setenv(name, value)
        bucket_client.client_of.cache_clear()
        yield server


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--group", choices=list(GROUPS), help="collect only the files of this group of tests/groups.py")
    parser.addoption("--store-durations", action="store_true", help="update tests/durations.json from this run")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out files and folders without tests of the chosen group, and so spare their imports."""
    group = config.getoption("group")
    if group is None or not collection_path.is_relative_to(TESTS):
        return None
    files = collection_path.rglob("*.py") if collection_path.is_dir() else [collection_path]
    return all(group_of(file.relative_to(TESTS)) != group for file in files) or None


@pytest.hookimpl(trylast=True)  # this hook must run after -m and -k
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start with the longest files; the tests of a file stay in their order."""
    durations = load_durations()
    items.sort(key=lambda item: -durations.get(item.nodeid.partition("::")[0], 0))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Store the durations if asked to. With several workers, only their controller has all reports."""
    if config.getoption("store_durations") and not hasattr(config, "workerinput"):
        results = itertools.chain.from_iterable(terminalreporter.stats.values())
        store_durations(result for result in results if isinstance(result, pytest.TestReport))


def pytest_collection() -> None:
    """Spare the imports of the large libraries several seconds of garbage collection."""
    gc.set_threshold(0)


def pytest_collection_finish() -> None:
    """Keep the garbage collector from scanning the imported libraries, and simulated worlds, again and again."""
    gc.freeze()
    gc.set_threshold(50_000)


def pytest_unconfigure() -> None:
    """Let Triton's objects be collected, or it reports them as leaks at exit."""
    gc.unfreeze()
