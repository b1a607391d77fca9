"""A file that the store fails to read does not count as missing."""

import errno
import io
import os
import shutil
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from atoll.cli.main import main
from atoll.common.files import store_errors
from atoll.common.files.bucket import make_folder
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError, JoinError
from atoll.monitor.view.reader import fold_run
from atoll.protocol.channel import load_token
from atoll.protocol.ticket import TICKET_FILE, is_known_to_be_over, is_over, ticket_in
from atoll.protocol.tls import CREDENTIALS, load_tls
from atoll.storage.directory import operator_requests, plan_review
from atoll.storage.directory.process_registry import LISTENING_FILE, read_listening
from atoll.storage.directory.run_directory import EXPIRED_TICKET_FILE, KEY_FILE, keeps_contributions, owner_of
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.models.final_model import final_model_of, saved_versions
from atoll.syncer.service.first_options import with_stored_options
from atoll.syncer.service.options import TermEnd, report_term_end
from atoll.syncer.service.run_options import RunOptions
from atoll.syncer.serving.credentials import credentials_of, expire_ticket, identity_of, write_ticket

STORED = Path(__file__).parents[1] / "stored_runs/0.11"


@contextmanager
def failing(file: Path):
    """Let every look at this file or folder fail, as on a disk or an NFS mount with errors."""

    def break_call(call):
        def broken(path, *arguments, **options):
            if isinstance(path, str | Path) and os.path.abspath(path) == os.path.abspath(file):
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
            return call(path, *arguments, **options)

        return broken

    with ExitStack() as stack:
        for module, name in (os, "stat"), (os, "lstat"), (os, "scandir"), (io, "open"):
            stack.enter_context(patch.object(module, name, break_call(getattr(module, name))))
        yield


@pytest.fixture
def run(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    run = Path(shutil.copytree(STORED / "paused/run", "run"))
    write_ticket(run, owner_of(run), "127.0.0.1:7700", credentials_of(run))
    operator_requests.begin_pause(run)
    return run


def files_of(run: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


QUESTIONS = {
    "run.toml": owner_of,
    "paused": operator_requests.is_paused,
    "layout.json": lambda run: with_stored_options(RunOptions(), run),
    "checkpoints": lambda run: make_folder(run / "checkpoints"),
    "contributions": keeps_contributions,
    "evals.jsonl": lambda run: EvalLog(run).read(),
    "model/model.safetensors": final_model_of,
    "model/manifest.json": lambda run: saved_versions(run / "model"),
    TICKET_FILE: is_over,
    LISTENING_FILE: read_listening,
}


@pytest.mark.parametrize("name", QUESTIONS)
def test_a_question_about_the_run__has_no_answer(run: Path, name: str) -> None:
    with failing(run / name), pytest.raises(OSError, match="Input/output"):
        QUESTIONS[name](run)


@pytest.mark.parametrize("name", [".", TICKET_FILE, EXPIRED_TICKET_FILE, KEY_FILE])
def test_a_finished_run__gets_no_other_identity(run: Path, name: str) -> None:
    expire_ticket(run)
    with failing(run / name), pytest.raises(OSError, match="Input/output"):
        identity_of(run)


def test_a_site__keeps_waiting(run: Path) -> None:
    expire_ticket(run)
    with failing(run / TICKET_FILE):
        assert not is_known_to_be_over(run)
    assert is_known_to_be_over(run)


def test_a_request_to_stop__is_not_dropped(run: Path) -> None:
    operator_requests.ask_to_stop(run)
    with failing(run / operator_requests.REQUEST_FILE), pytest.raises(OSError, match="Input/output"):
        operator_requests.pending_request(run)
    assert operator_requests.pending_request(run).stop


@pytest.mark.parametrize("name", ["evals.jsonl", "model/best.safetensors", "paused"])
def test_the_end_of_a_term__is_reported_with_a_warning(run: Path, name: str) -> None:
    console = Mock(view=fold_run(run))
    with failing(run / name):
        report_term_end(run, console, TermEnd.PAUSED, is_exiting=True)
    assert "Input/output" in console.warn.call_args.args[0]


def test_a_review__does_not_stop_asking(run: Path) -> None:
    review = plan_review.Review("first", StoredRun(run).plan().options_with(plan_review.PlanOptions()))
    plan_review.open_review(run, review)
    plan_review.ask_sites(run, review)
    with failing(run / "review/first.asks"), pytest.raises(OSError, match="Input/output"):
        plan_review.read_asking_review(run)


def test_a_fork__does_not_overwrite_a_run(run: Path, capsys) -> None:
    fork = Path("fork")
    assert main(["fork", "run", "fork"]) == 0
    (fork / "unfinished-fork").write_text("the command was killed after it had committed the fork")
    before = files_of(fork)
    with failing(fork / "run.toml"):
        assert main(["fork", "run", "fork"]) == 2
    assert files_of(fork) == before
    assert "Input/output error" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["resume run", "stop run", "syncer --run run --listen 127.0.0.1:0"])
def test_a_command__names_the_error__and_changes_nothing(run: Path, capsys, monkeypatch, command: str) -> None:
    monkeypatch.setattr(store_errors, "STORE_WAIT_S", 0)
    before = files_of(run)
    with failing(run / "run.toml"):
        assert main(command.split()) == 2
    assert files_of(run) == before
    last_line = capsys.readouterr().err.splitlines()[-1]
    assert "run.toml" in last_line
    assert "Input/output error" in last_line
    assert "repeat the command" in last_line


def test_a_token__is_not_erased_without_its_digest(run: Path) -> None:
    before = files_of(run)
    with failing(run / TICKET_FILE), pytest.raises(OSError, match="Input/output"):
        expire_ticket(run)
    assert files_of(run) == before


def test_a_site_with_a_ticket_file__gets_an_error_that_it_retries(run: Path) -> None:
    with failing(run / TICKET_FILE), pytest.raises(JoinError, match="once the store works"):
        ticket_in(run)


def test_a_certificate__is_not_taken_for_missing(tmp_path: Path) -> None:
    for name in ("token", "certificate"):
        (tmp_path / name).write_text("secret")
    with failing(tmp_path / "certificate"), pytest.raises(ConfigError, match="once the store works"):
        load_tls({CREDENTIALS: str(tmp_path)})


@pytest.mark.parametrize("name", [TICKET_FILE, KEY_FILE])
def test_a_huge_secret__gets_one_line(run: Path, capsys, name: str) -> None:
    operator_requests.end_pause(run)
    (run / name).write_bytes(b"x")
    os.truncate(run / name, 2**40)
    assert main(["syncer", "--run", "run", "--listen", "127.0.0.1:0"]) == 2
    assert name in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_token__may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "token").write_text("secret\r\n", encoding=encoding)
    assert load_token({CREDENTIALS: str(tmp_path)}) == "secret"
