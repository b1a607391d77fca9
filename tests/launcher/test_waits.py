"""Every wait of a command or of `join` is reported early, with what to check."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from atoll.common import wait_notice
from atoll.common.files import bucket
from atoll.control.following import ModelRequest
from atoll.control.remote_run import RemoteModels, RemoteRun
from atoll.control.stored_run import StoredRun
from atoll.errors import AtollError
from atoll.learner.recipe_share import fetch_options
from atoll.network import route
from atoll.storage.directory.process_registry import LAUNCHER, register
from atoll.storage.directory.terms import take_term
from atoll.syncer.persistence import takeover
from atoll.testing.waiting import wait_for


@pytest.fixture(autouse=True)
def _report_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    assert wait_notice.REPORT_WAIT_AFTER_S < 5
    monkeypatch.setattr(wait_notice, "REPORT_WAIT_AFTER_S", 0.0)


@pytest.fixture
def silent_address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setattr(route, "HOP_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


CALLS: dict[str, Callable[[str], object]] = {
    "recipe": lambda address: fetch_options(0, lambda own: [own], address, timeout_s=0.1),
    "status": lambda address: RemoteRun(address).status(),
    "status --follow": lambda address: next(RemoteRun(address).follow_status()),
    "export and eval": lambda address: RemoteModels(address, Path()).next_model(ModelRequest()),
}


@pytest.mark.parametrize("call", CALLS)
def test_a_silent_syncer__is_named(silent_address: str, caplog: pytest.LogCaptureFixture, call: str) -> None:
    with suppress(AtollError):
        CALLS[call](silent_address)
    wait_for(lambda: f"waiting for the syncer at {silent_address}" in caplog.text, "the report")
    assert "--address" in caplog.text


def test_a_wait_for_the_run__is_explained__even_without_a_status(tmp_path: Path) -> None:
    lines: list[str] = []

    def blocks_until_reported() -> bool:
        wait_for(lambda: bool(lines), "the report")
        return False

    StoredRun(tmp_path).wait_while(blocks_until_reported, lines.append)
    assert lines[0].startswith("still waiting")


def test_a_syncer_without_heartbeats__is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(takeover, "QUIET_S", 0.5)
    (tmp_path / "terms").mkdir()
    take_term(tmp_path, 1)
    takeover.ended_term(tmp_path)
    wait_for(lambda: f"the syncer of {tmp_path} is silent" in caplog.text, "the report")


def test_a_silent_bucket__is_named(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    pytest.importorskip("obstore")
    monkeypatch.setattr(bucket.bucket_client, "client_of", lambda *_: None)

    def read(store: Any) -> None:
        wait_for(lambda: "waiting for bucket silent" in caplog.text, "the report")

    bucket.BucketPath("s3", "silent", "run")._request(read)


def test_a_copy_of_a_live_run__has_no_processes_to_wait_for(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    register(tmp_path / "run", {LAUNCHER: os.getpid()})
    shutil.copytree(tmp_path / "run", tmp_path / "copy")
    (tmp_path / "link").symlink_to("run")
    assert StoredRun(tmp_path / "link").has_local_processes()
    assert not StoredRun(tmp_path / "copy").has_local_processes()
