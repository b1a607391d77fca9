"""No start or pause waits for a long tape, and nothing is false or lost while its history is being read."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from atoll.errors import JoinError
from atoll.monitor.analysis.loss_problems import checkpoints_before_spikes
from atoll.monitor.analysis.status import status
from atoll.monitor.analysis.summary import summarise
from atoll.monitor.display.console import Console, JsonConsole, LiveConsole, replay_tape
from atoll.monitor.display.run_end import close_run, closing_lines, refresh_summary
from atoll.monitor.remote import remote_status
from atoll.monitor.view import overview, replay
from atoll.monitor.view.overview import OVERVIEW_FILE, Overview
from atoll.monitor.view.reader import fold_run
from atoll.storage.tape.files import Tape
from atoll.storage.tape.records import Record
from atoll.testing.waiting import wait_for
from tests.support.spiking_runs import spike_between, with_losses, world_at
from tests.support.views import fold

LATER_LINES = 300
"""Number of lines that the new syncer writes."""


@pytest.fixture(scope="module")
def lines() -> list[Record]:
    return list(with_losses(world_at(45), spike_between(20, 45)))


@pytest.fixture
def run(lines: list[Record], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A run with a tape of many files, and no overview."""
    monkeypatch.setattr(overview, "BEHIND_BYTES", 1)
    monkeypatch.setattr(overview, "FAR_BEHIND_BYTES", 1)
    monkeypatch.setattr(overview, "FILES_PER_SAVE", 2)
    monkeypatch.setattr("atoll.monitor.display.console.read_settings", lambda run: {})
    tape = Tape(tmp_path / "tape", 1, "", file_bytes_max=1)
    for number, line in enumerate(lines[:-LATER_LINES], 1):
        tape.append(line, sync=number % 200 == 0)
    tape.close()
    return tmp_path


@pytest.fixture
def finish_reading(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], None]]:
    """Holds every rebuild of the overview back until it is called. Only a thread of its own may wait for that."""
    allowed = threading.Event()
    threads = []
    update = Overview.update

    def update_later(self: Overview) -> None:
        if threading.current_thread() is threading.main_thread():
            assert allowed.is_set(), "it waits for the whole tape"
        else:
            threads.append(threading.current_thread())
            allowed.wait()
        update(self)

    monkeypatch.setattr(Overview, "update", update_later)
    yield allowed.set
    allowed.set()
    for thread in threads:
        thread.join()


@pytest.mark.parametrize("saved", [None, b"damaged", b"\x81\xa7version\xa60.10.0"])
def test_a_start__has_the_state_at_once__and_the_figures_later(run, lines, finish_reading, saved) -> None:
    if saved is not None:
        (run / OVERVIEW_FILE).write_bytes(saved)
    console = Console()
    assert replay_tape(run, console, None) == len(lines) - LATER_LINES
    for line in lines[-LATER_LINES:]:
        console.record(line)
    view = console.view
    whole = fold(lines)
    assert view.is_partial
    assert (view.phase, view.position, view.ready_names()) == (whole.phase, whole.position, ["l0", "l1"])
    assert (view.config, view.plan, view.checkpoints) == (whole.config, whole.plan, whole.checkpoints)
    assert checkpoints_before_spikes(view) > checkpoints_before_spikes(whole) > set()

    finish_reading()
    wait_for(lambda: not console.view.is_partial, "the whole view")
    assert status(console.view) == status(whole)
    assert checkpoints_before_spikes(console.view) == checkpoints_before_spikes(whole)
    assert not Overview(run).is_far_behind


@pytest.mark.parametrize("console_type", [Console, JsonConsole, LiveConsole])
def test_a_partial_view__shows_no_figures(run, lines, finish_reading, console_type, capsys) -> None:
    console = console_type()
    replay_tape(run, console, None)
    with console.displaying():
        for line in lines[-LATER_LINES:]:
            console.record(line)
    assert capsys.readouterr().out.strip() == ""


def test_a_site__learns_why_it_gets_no_status(run, finish_reading, monkeypatch) -> None:
    console = Console()
    replay_tape(run, console, None)
    monkeypatch.setattr(remote_status.NetworkReader, "status", lambda _: remote_status.public_status(console.view))
    with pytest.raises(JoinError, match="still reading the run's history"):
        remote_status.RemoteStatus("127.0.0.1:1").read()


def test_a_pause__does_not_wait__and_leaves_no_outdated_summary(run, finish_reading) -> None:
    console = Console()
    replay_tape(run, console, None)
    (run / "summary.json").write_text("{}")
    summary = close_run(run, console.view, is_paused=True)
    [line] = closing_lines(run, summary, console.view)
    assert f"paused at {console.view.position}" in line
    refresh_summary(run)
    assert not (run / "summary.json").exists()


def test_the_end_of_the_run__gets_the_whole_summary(run, lines, finish_reading) -> None:
    console = Console()
    replay_tape(run, console, None)
    view = console.view
    finish_reading()
    summary = close_run(run, view, is_paused=False)
    assert summarise(fold(lines[:-LATER_LINES])).items() <= summary.items()
    assert json.loads((run / "summary.json").read_text())["tokens"] == summary["tokens"]
    assert any("spiked" in line for line in closing_lines(run, summary, view))


def test_a_store_that_fails_meanwhile__only_delays_the_figures(run, lines, monkeypatch) -> None:
    monkeypatch.setattr(replay, "POLL_S", 0)
    failures = [OSError("the store fails")]
    feed_files = overview.feed_files

    def feed_and_fail(*args: Any) -> int:
        next_line = feed_files(*args)
        if failures:
            raise failures.pop()
        return next_line

    monkeypatch.setattr(overview, "feed_files", feed_and_fail)
    console = Console()
    replay_tape(run, console, None)
    wait_for(lambda: not console.view.is_partial, "the whole view")
    assert not failures
    assert status(console.view) == status(fold(lines[:-LATER_LINES]))


def test_a_reader__reports_its_wait__and_saves_the_overview(run, lines, capsys) -> None:
    for has_waited in (True, False):
        assert fold_run(run).work == fold(lines[:-LATER_LINES]).work
        assert ("reading" in capsys.readouterr().err) == has_waited


def test_a_reader_that_may_not_write__still_gets_the_figures(run, lines) -> None:
    (run / OVERVIEW_FILE).mkdir()
    assert summarise(fold_run(run)) == summarise(fold(lines[:-LATER_LINES]))
