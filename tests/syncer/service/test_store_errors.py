"""An error or a delay of the store ends no site, drops no checkpoint and restores no secret."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.common.files import store_errors
from atoll.common.files.store_errors import StoreRetry, is_store_away
from atoll.common.thread_pool import in_background
from atoll.control.tickets import issue_ticket, replace_owner_ticket
from atoll.errors import JoinError, RunError
from atoll.monitor.remote.remote_model import NetworkReader
from atoll.protocol.ticket import ticket_in
from atoll.storage.directory import terms
from atoll.storage.directory.operator_requests import ask_to_stop
from atoll.storage.directory.site_tickets import read_site_file, revoke_site_ticket
from atoll.storage.models.final_model import saved_versions
from atoll.storage.tape.records import NoticeLine
from atoll.syncer import driver as term_driver
from atoll.syncer.machine import roles
from atoll.syncer.serving import ticket_watch
from atoll.syncer.serving.credentials import credentials_of, store_ticket, write_ticket
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.checkpointed_run import Run
from tests.support.faulty_store import FailEachOnce, Fault, Operation, fail, faulty_store, quick_retries
from tests.support.launched_runs import FAST, SCRIPT, merges
from tests.support.real_runs import assert_nothing_counts_twice, lines_of

DELAY_S = 0.2
"""Ten polls of the tickets and the requests."""


class PausedRun:
    """A run with two checkpoints, a valid site, a revoked one, and a revoked token that a late write has restored."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.address = f"127.0.0.1:{free_port()}"
        stored = Run(path)
        stored.train(1, 3)
        stored.save()
        stored.tape.close()
        terms.release(path, terms.Term(1))
        self.versions = tuple(fragment.version for fragment in stored.tape.stored.committed.model())
        old_owner = write_ticket(path, "r", self.address, credentials_of(path))
        berlin, evil = (issue_ticket(path, site, read_only=False, expires_s=0.0) for site in ("berlin", "evil"))
        revoke_site_ticket(path, read_site_file(path, "evil"))
        replace_owner_ticket(path, key=False)
        self.valid = [str(berlin), str(ticket_in(path))]
        self.revoked = [str(evil), str(old_owner)]
        store_ticket(path, str(old_owner))
        self._key = (path / "key.pem").read_bytes()
        self._has_exited = threading.Event()
        self._owner_thread: threading.Thread | None = None

    def serve(self, fault: Fault) -> int:
        """Run `atoll syncer` on the faulty store."""
        with faulty_store(self.path, fault, spared=lambda thread: thread is self._owner_thread):
            return main(["syncer", "--run", str(self.path), "--listen", self.address, "--quiet"])

    def check_that_it_finishes(self, fault: Fault) -> None:
        """Serve the run while its sites call, stop it, and check that nothing was lost."""
        owner = in_background(self._call_and_stop)
        try:
            exit_status = self.serve(fault)
        finally:
            self._has_exited.set()
        owner.result()
        assert exit_status == 0
        assert not [line for line in lines_of(self.path, NoticeLine) if line.skipped_checkpoint]
        assert saved_versions(self.path / "model") == self.versions
        assert (self.path / "key.pem").read_bytes() == self._key

    def _call_and_stop(self) -> None:
        self._owner_thread = threading.current_thread()
        try:
            while not self._has_exited.wait(0.05) and not self._serves_its_sites():
                pass
            ask_to_stop(self.path)
        except BaseException:
            os.kill(os.getpid(), signal.SIGTERM)
            raise

    def _serves_its_sites(self) -> bool:
        answers = {ticket: answer_to(ticket) for ticket in (*self.revoked, *self.valid)}
        assert "admitted" not in map(answers.get, self.revoked)
        assert "refused" not in map(answers.get, self.valid)
        return "later" not in answers.values()


def answer_to(ticket: str) -> str:
    try:
        NetworkReader(ticket).observe()
    except JoinError as error:
        return "refused" if "ticket:" in str(error) else "later"
    return "admitted"


@pytest.fixture(autouse=True)
def quick_syncer(monkeypatch) -> Iterator[None]:
    """Let the syncer run in the test's process without tuning it, and poll often."""
    for name in ("tune_allocator", "yield_to_training", "raise_limit", "gc.freeze"):
        monkeypatch.setattr(f"atoll.cli.syncer.{name}", lambda: None)
    monkeypatch.setattr("atoll.cli.syncer.keep_overview", lambda run: None)
    monkeypatch.setattr("atoll.syncer.service.driver.gc.collect", lambda: None)
    monkeypatch.setattr(roles, "RETURN_S", 0)
    for module in (term_driver, ticket_watch):
        monkeypatch.setattr(module, "POLL_S", 0.02)
    with quick_retries():
        yield


def test_each_file__is_slow_and_then_fails_to_open__and_nothing_is_lost(tmp_path: Path) -> None:
    def fault(operation: Operation) -> None:
        if operation.call == "open" and operation.file not in files:
            files.add(operation.file)
            time.sleep(DELAY_S / 10)
            fail(operation)

    files: set[str] = set()
    PausedRun(tmp_path / "run").check_that_it_finishes(fault)
    assert {"key.pem", "ticket", "sites/berlin.json", "checkpoints/N/N-0.safetensors", "tape/N.jsonl"} <= files


@pytest.mark.slow
def test_every_operation__fails_once_in_one_run__and_nothing_is_lost(tmp_path: Path) -> None:
    fault = FailEachOnce()
    PausedRun(tmp_path / "run").check_that_it_finishes(fault)
    assert {"replace", "fsync", "scandir"} <= {operation.call for operation in fault.failed}


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("disturb", [fail, lambda _: time.sleep(DELAY_S)], ids=["fails", "is delayed"])
def test_each_operation_in_turn__and_nothing_is_lost(tmp_path: Path, subtests, disturb: Fault) -> None:
    operations: list[Operation] = []
    PausedRun(tmp_path / "sound").check_that_it_finishes(operations.append)
    for chosen in dict.fromkeys(operations):
        turns = iter(range(2))

        def fault(operation: Operation, chosen=chosen, turns=turns) -> None:
            if operation == chosen and next(turns, None) is not None:
                disturb(operation)

        with subtests.test(str(chosen)):
            PausedRun(tmp_path / "run").check_that_it_finishes(fault)
        shutil.rmtree(tmp_path / "run")


@pytest.mark.parametrize("file", ["run.toml", "sites/berlin.json", "checkpoints/N/N-0.safetensors"])
def test_file_that_stays_unreadable__ends_the_syncer_with_its_name(tmp_path, monkeypatch, capsys, file: str) -> None:
    def fault(operation: Operation) -> None:
        if (operation.call, operation.file) == ("open", file):
            failures.append(operation)
            if len(failures) == 10:
                monkeypatch.setattr(store_errors, "STORE_WAIT_S", 0)
            fail(operation)

    failures: list[Operation] = []
    run = PausedRun(tmp_path / "run")
    assert run.serve(fault) == 2
    assert len(failures) >= 10
    last_line = capsys.readouterr().err.splitlines()[-1]
    assert f"{Path(file).suffix}: Input/output error, for 0 s; repair that file" in last_line
    assert not [line for line in lines_of(run.path, NoticeLine) if line.skipped_checkpoint]


def test_store_that_is_away__uses_up_no_time(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(store_errors, "STORE_WAIT_S", 0)
    error = OSError(errno.EIO, "Input/output error", "run/ticket")
    warnings = []
    retry = StoreRetry(warnings.append)
    for unmounted in (tmp_path, tmp_path / "missing"):
        retry.record_failure(error, is_store_away=is_store_away(unmounted))
    assert len(warnings) == 1
    (tmp_path / "ticket").touch()
    with pytest.raises(RunError, match="run/ticket: Input/output error"):
        retry.record_failure(error, is_store_away=is_store_away(tmp_path))


@pytest.mark.slow
def test_site__trains_to_the_end__while_every_operation_of_its_syncer_fails_once(
    start_python, start_atoll, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    words = ("syncer", "--run", "run", "--listen", f"127.0.0.1:{free_port()}", "--steps", "400", *FAST, "--quiet")
    first = start_atoll(*words)
    wait_for((run / "listening.json").exists, "the syncer", of=first)
    ticket = issue_ticket(run, "berlin", read_only=False, expires_s=0.0)
    site = start_python(str(SCRIPT), "--step-s", "0.1", ATOLL_JOIN=str(ticket))
    wait_for(lambda: len(merges(run)) > 4, "merges", of=site)
    first.kill()
    first.wait()
    second = start_python("-m", "tests.support.faulty_store", *words)
    for process in (second, site):
        output = process.communicate(timeout=240)[0]
        assert (process.returncode, "Traceback" in output) == (0, False), output
    assert not [line for line in lines_of(run, NoticeLine) if line.skipped_checkpoint]
    assert merges(run)[-1].version.term > 1
    assert_nothing_counts_twice(run)


@pytest.mark.slow
def test_checkpoint_that_a_worker_cannot_read__ends_the_syncer_with_its_name(
    start_python, start_atoll, tmp_path
) -> None:
    run = tmp_path / "run"
    words = ("--run", "run", "--listen", f"127.0.0.1:{free_port()}", "--steps", "16", "--set", "shards=2", *FAST)
    assert start_atoll("run", *words, str(SCRIPT)).wait() == 0
    assert main(["set", str(run), "steps=32"]) == 0
    for file in run.glob("checkpoints/*/*-1.safetensors"):
        file.unlink()
        file.symlink_to("/proc/self/mem")  # Reading it gives EIO.
    (tmp_path / "sitecustomize.py").write_text(
        "from atoll.common.files import store_errors\nstore_errors.STORE_WAIT_S = 1"
    )
    syncer = start_atoll("syncer", "--run", "run", PYTHONPATH=str(tmp_path))
    output = syncer.communicate(timeout=120)[0]
    assert syncer.returncode == 2, output
    assert "-1.safetensors: Input/output error, for 1 s; repair that file" in output.splitlines()[-1]
