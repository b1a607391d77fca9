"""Real sites take a new plan only from `atoll resume --new-recipe` (R53)."""

from __future__ import annotations

import json
import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.common.files.bucket import location_of
from atoll.control.new_plan import NewPlan
from atoll.control.stored_run import StoredRun
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.ticket import TICKET_FILE
from atoll.storage.directory.plan_review import read_review
from atoll.storage.tape.records import SessionEndLine
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.bucket_runs import URL
from tests.support.launched_runs import FAST, merges
from tests.support.real_runs import lines_of
from tests.support.staged_runs import LOOP, configured_loop, output_of, steps_in
from tests.support.tapes import tape_lines

FIRST = "400 16"
DOUBLED = "200 32"
CHANGE = "200 steps of 32 tokens instead of 400 steps of 16 tokens"
LOWER_VALUES = "lr=0.005 instead of 0.02, weight_decay=0.005 instead of 0.02"
NEW_RECIPE = ("resume", "run", "--new-recipe")


@pytest.fixture
def start_syncer(start_atoll, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A function that starts a run whose sites are slow until the file `hold` is removed."""
    monkeypatch.chdir(tmp_path)
    Path("hold").write_text("0")

    def start(sites: int):
        options = ("--run", "run", "--listen", "127.0.0.1:0", "--expected-learners", str(sites))
        syncer = start_atoll("syncer", *options, *FAST)
        wait_for(Path("run/ticket").exists, "the syncer", of=syncer)
        return syncer

    return start


def batch_tokens() -> int:
    return StoredRun(Path("run")).plan().batch_tokens


def wait_for_step(site: str, process, *, rows: int) -> None:
    """Wait until a site makes another step with this batch."""
    known = len(steps_in(Path(site)))
    wait_for(lambda: rows in [len(step["rows"]) for step in steps_in(Path(site))[known:]], site, of=process)


def wait_for_status(text: str, capsys) -> None:
    def is_shown() -> bool:
        main(["status", "run"])
        return text in " ".join(capsys.readouterr().out.split())

    wait_for(is_shown, f"{text!r} in the status")


def answer(*lines: str) -> subprocess.Popen[str]:
    """Start the command on a terminal, on which these lines are typed."""
    keyboard, terminal = pty.openpty()
    os.write(keyboard, "".join(f"{line}\n" for line in lines).encode())
    command = [sys.executable, "-m", "atoll", *NEW_RECIPE]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    process = subprocess.Popen(command, stdin=terminal, text=True, pass_fds=[keyboard], **pipes)
    os.close(terminal)
    os.close(keyboard)
    return process


def wait_until_it_asks(command: subprocess.Popen[str]) -> None:
    assert any("waiting up to" in line for line in command.stdout)


def end_codes() -> set[ReasonCode]:
    return {line.reason.code for line in lines_of(Path("run"), SessionEndLine)}


@pytest.fixture
def start_sites(start_atoll):
    """start_sites(NAMES): start each site under its launcher, and wait until all train."""

    def start(names: str, join: str = "./run", recipe: str = FIRST) -> dict[str, subprocess.Popen[str]]:
        sites = {}
        for name in names:
            Path(f"{name}.config").write_text(recipe)
            sites[name] = start_atoll("run", "--", *configured_loop(name), ATOLL_JOIN=join, ATOLL_NAME=name)
        for name, site in sites.items():
            wait_for_step(name, site, rows=8)
        return sites

    return start


def test_two_sites__double_their_batch__while_a_third_has_an_old_config(start_syncer, start_sites, start_atoll, capsys):
    syncer = start_syncer(sites=3)
    sites = start_sites("abc", recipe="400 24")
    doubled = "200 48"
    change = "200 steps of 48 tokens instead of 400 steps of 24 tokens"
    for name in "ab":
        Path(f"{name}.config").write_text(doubled)

    disagreement = output_of(start_atoll(*NEW_RECIPE, "--yes"), code=2)
    assert f"a, b: {change}" in disagreement
    assert "c: the same length, batch and model as now" in disagreement
    assert "--from-site NAME. The plan is unchanged" in disagreement
    wait_for_step("c", sites["c"], rows=8)
    wait_for_status("400 steps of 24 tokens in the run and 200 steps of 48 tokens in the learner", capsys)
    assert batch_tokens() == 24
    assert end_codes() == {ReasonCode.NEW_RECIPE}, "the restarts were planned, although the plan has stayed"

    command = start_atoll(*NEW_RECIPE, "--yes", "--from-site", "a")
    wait_until_it_asks(command)
    assert main(["set", "run", "outer-lr=0.5"]) == 0
    assert change in output_of(command)
    stale_steps = steps_in(Path("c"))
    for name in "ab":
        wait_for_step(name, sites[name], rows=16)
    wait_for_status("200 steps of 48 tokens in the run and 400 steps of 24 tokens in the learner", capsys)
    assert (batch_tokens(), steps_in(Path("c"))) == (48, stale_steps)

    Path("c.config").write_text(doubled)
    wait_for_step("c", sites["c"], rows=16)
    Path("hold").unlink()
    for process in (*sites.values(), syncer):
        output = output_of(process)
        assert not [word for word in ("Traceback", "failed", "error", "went offline") if word in output], output
    main(["status", "run"])
    assert "ended early" not in capsys.readouterr().out
    summary = json.loads(Path("run/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(200 * 48, rel=0.05)


@pytest.mark.slow
def test_a_site_with_an_old_learning_rate__is_shown_before_the_commit(start_syncer, start_sites, start_atoll):
    start_syncer(sites=2)
    sites = start_sites("ab")
    wait_for(lambda: list(Path("a").rglob("state")), "a checkpoint with the old rate")
    Path("a.config").write_text(f"{FIRST} 0.005")
    refusal = output_of(start_atoll(*NEW_RECIPE, "--yes"), code=2)
    assert f"  a: {LOWER_VALUES}\n  b: the same length" in refusal
    assert "the sites disagree" in refusal
    assert "The plan is unchanged" in refusal

    wait_for_step("b", sites["b"], rows=8)
    refusal = "this site states lr=0.005, but the run has 0.02"
    wait_for(lambda: refusal in str(tape_lines(Path("run"), "refusalline")), "the refusal of a")
    Path("b.config").write_text(f"{FIRST} 0.005")
    assert f"  a, b: {LOWER_VALUES}\n" in output_of(start_atoll(*NEW_RECIPE, "--yes"))


@pytest.mark.slow
@pytest.mark.parametrize("edited", ["200 32 0.005", "400 16 0.005"], ids=["another batch", "only another rate"])
def test_a_recipe_in_flags__changes_after_a_restart_with_new_flags(start_atoll, tmp_path, monkeypatch, edited) -> None:
    def start_site(flags: str):
        options = ("--run", "run", "--listen", "127.0.0.1:0", *FAST)
        return start_atoll("run", *options, "--", *LOOP, "a", *flags.split())

    monkeypatch.chdir(tmp_path)
    Path("hold").write_text("0")
    first = start_site(FIRST)
    wait_for(lambda: list(Path("a").rglob("state")), "a checkpoint with the old rate", of=first)
    first.send_signal(signal.SIGINT)
    first.communicate(timeout=150)
    second = start_site(edited)
    wait_for(StoredRun(Path("run")).has_syncer, "the syncer", of=second)
    assert f"{LOWER_VALUES}\n" in output_of(start_atoll(*NEW_RECIPE, "--yes"))
    Path("hold").unlink()
    output_of(second)
    last = steps_in(Path("a"))[-1]
    assert (len(last["rows"]), last["decay"]) == (int(edited.split()[1]), 0.005)


def test_site_without_a_launcher__proposes_when_it_is_restarted_by_hand(start_syncer, start_python, capsys) -> None:
    def start_site(recipe: str):
        return start_python(*LOOP[1:], "a", *recipe.split(), ATOLL_JOIN="./run", ATOLL_NAME="a")

    start_syncer(sites=1)
    first = start_site(FIRST)
    wait_for_step("a", first, rows=16)
    killed = answer("y")
    assert "restart this site with the edited config" in output_of(first, code=2)
    wait_for_status("Its sites wait until `atoll resume --new-recipe` ends", capsys)
    killed.kill()
    killed.communicate()
    assert main([*NEW_RECIPE, "--yes", "--tokens", "9000", "--wait", "0.1"]) == 2
    assert "a did not answer in" in capsys.readouterr().err

    declined = answer("n")
    wait_until_it_asks(declined)
    edited = start_site(DOUBLED)
    assert "the new plan was not confirmed" in output_of(declined, code=2)
    assert "in the run and 200 steps of 32 tokens in the learner" in output_of(edited, code=2)
    assert batch_tokens() == 16

    # No site runs now, but the run remembers the config that it has refused.
    assert main([*NEW_RECIPE, "--yes", "--wait", "0"]) == 2
    assert "to take the last config of one of a, add --from-site NAME" in capsys.readouterr().err
    assert main([*NEW_RECIPE, "--yes", "--wait", "0", "--from-site", "a"]) == 0
    wait_for_step("a", start_site(DOUBLED), rows=32)


@pytest.mark.slow
def test_on_a_terminal__the_owner_names_the_right_site__and_confirms(start_syncer, start_sites) -> None:
    start_syncer(sites=2)
    sites = start_sites("ab")
    Path("b.config").write_text(DOUBLED)
    dialogue = output_of(answer("b", "y"))
    assert "the sites disagree; which has the right config" in dialogue
    assert "the new plan is pretraining for 200 steps of 32 tokens" in dialogue
    wait_for_step("b", sites["b"], rows=16)


@pytest.mark.slow
def test_site_that_is_killed_meanwhile__is_named__and_nothing_is_committed(start_syncer, start_sites, start_atoll):
    start_syncer(sites=2)
    sites = start_sites("ab")
    Path("a.config").write_text(DOUBLED)
    Path("b.config").write_text("no number")
    command = start_atoll(*NEW_RECIPE, "--yes", "--wait", "20")
    wait_until_it_asks(command)
    sites["b"].kill()
    assert "b did not answer in 20 s" in output_of(command, code=2)
    assert batch_tokens() == 16
    Path("a.config").write_text(FIRST)
    wait_for_step("a", sites["a"], rows=8)
    repeated = start_atoll(*NEW_RECIPE, "--yes", "--wait", "20")
    assert "b did not answer in 20 s" in output_of(repeated, code=2), "it may still be restarting"


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGSTOP], ids=["Ctrl-C", "frozen"])
def test_command_that_does_not_go_on__leaves_the_plan__and_the_run_trains(start_syncer, start_sites, number) -> None:
    start_syncer(sites=2)
    sites = start_sites("ab")
    Path("a.config").write_text(DOUBLED)
    command = answer("a", "y")
    wait_until_it_asks(command)
    command.send_signal(number)
    wait_for(lambda: read_review(Path("run")) is None, "the end of the review", deadline_s=120)
    wait_for_step("b", sites["b"], rows=8)
    command.send_signal(signal.SIGCONT)
    assert "The plan is unchanged" in command.communicate(timeout=60)[0]
    assert batch_tokens() == 16


@pytest.mark.slow
def test_rollback_while_the_owner_decides__is_noticed(start_syncer, start_sites, monkeypatch, capsys) -> None:
    def roll_back_and_confirm(self: NewPlan, question: str) -> str:
        assert main(["rollback", "run", "--to", "0"]) == 0
        return "y"

    start_syncer(sites=2)
    sites = start_sites("ab")
    wait_for(lambda: merges(Path("run")), "a merge")
    monkeypatch.setattr(NewPlan, "_ask", roll_back_and_confirm)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert main([*NEW_RECIPE, "--steps", "800"]) == 2
    assert "the run has moved on meanwhile; repeat the command. The plan is unchanged" in capsys.readouterr().err
    assert main(["resume", "run"]) == 0
    wait_for_step("a", sites["a"], rows=8)


@pytest.mark.slow
def test_run_in_a_bucket__takes_a_new_plan(s3, start_atoll, start_sites, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("hold").write_text("0")
    run = location_of(URL)
    options = ("--run", URL, "--listen", f"127.0.0.1:{free_port()}", "--expected-learners", "2")
    syncer = start_atoll("syncer", *options, *FAST)
    wait_for((run / TICKET_FILE).is_file, "the syncer", of=syncer)
    sites = start_sites("ab", join=(run / TICKET_FILE).read_bytes().decode().strip())
    for name in sites:
        Path(f"{name}.config").write_text(DOUBLED)
    assert f"a, b: {CHANGE}" in output_of(start_atoll("resume", URL, "--new-recipe", "--yes"))
    for name, site in sites.items():
        wait_for_step(name, site, rows=16)


@pytest.mark.slow
def test_a_site_with_other_data__waits__until_the_owner_takes_its_data(start_syncer, start_sites, start_atoll, capsys):
    start_syncer(sites=2)
    sites = start_sites("ab")
    sites["b"].terminate()
    sites["b"].communicate()
    Path("b/other-data").touch()
    old_steps = steps_in(Path("b"))
    sites["b"] = start_atoll("run", "--", *configured_loop("b"), ATOLL_JOIN="./run", ATOLL_NAME="b")
    wait_for_status("learner b has other data than the run", capsys)

    disagreement = output_of(start_atoll(*NEW_RECIPE, "--yes"), code=2)
    assert "b: the same length, batch and model as now; its last start had other data" in disagreement
    assert steps_in(Path("b")) == old_steps

    assert "its data is that of b" in output_of(start_atoll(*NEW_RECIPE, "--yes", "--from-site", "b"))
    wait_for_step("b", sites["b"], rows=8)
    assert min(steps_in(Path("b"))[-1]["rows"]) >= 10**6
    wait_for_status("learner a has other data than the run", capsys)
