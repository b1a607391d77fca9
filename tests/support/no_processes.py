"""A pytest plugin for `make quick`: a test is skipped as soon as it or one of its fixtures tries to start a process."""

import multiprocessing.util
import os
import sys

import pytest

EVENTS = {"subprocess.Popen", "os.fork", "os.forkpty", "os.posix_spawn", "os.system"}


def skip(*_: object) -> None:
    pytest.skip("starts a process")


def audit(event: str, _: object) -> None:
    if event in EVENTS and "PYTEST_CURRENT_TEST" in os.environ:
        skip()


def pytest_configure() -> None:
    sys.addaudithook(audit)
    multiprocessing.util.spawnv_passfds = skip  # "spawn" and "forkserver" raise no audit event
