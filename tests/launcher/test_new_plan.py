"""Real sites take a new plan only from `atoll resume --new-recipe` (R53)."""

from __future__ import annotations

import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.launcher.handles.stored_run import StoredRun
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.staged_runs import LOOP, configured_loop, output_of, steps_in

FIRST = "400 16"
DOUBLED = "200 32"
CHANGE = "200 steps of 32 tokens instead of 400 steps of 16 tokens"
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


def test_two_sites__double_their_batch__while_a_third_has_a_stale_config(start_syncer, start_atoll, capsys) -> None:
    syncer = start_syncer(sites=2)
    sites = {}
    for name in "abc":
        Path(f"{name}.config").write_text(FIRST)
        sites[name] = start_atoll("run", "--", *configured_loop(name), ATOLL_JOIN="./run", ATOLL_NAME=name)
    for name, site in sites.items():
        wait_for_step(name, site, rows=8)
    for name in "ab":
        Path(f"{name}.config").write_text(DOUBLED)

    disagreement = output_of(start_atoll(*NEW_RECIPE, "--yes"), code=2)
    assert f"a, b: {CHANGE}" in disagreement
    assert "c: the same length, batch and model as now" in disagreement
    assert "--from-site NAME. The plan is unchanged" in disagreement
    wait_for_step("c", sites["c"], rows=8)
    wait_for_status("400 steps of 16 tokens in the run and 200 steps of 32 tokens in the learner", capsys)
    assert batch_tokens() == 16

    command = start_atoll(*NEW_RECIPE, "--yes", "--from-site", "a")
    assert any("waiting up to" in line for line in command.stdout)
    assert main(["set", "run", "outer-lr=0.5"]) == 0
    assert CHANGE in output_of(command)
    stale_steps = steps_in(Path("c"))
    for name in "ab":
        wait_for_step(name, sites[name], rows=16)
    wait_for_status("200 steps of 32 tokens in the run and 400 steps of 16 tokens in the learner", capsys)
    assert (batch_tokens(), steps_in(Path("c"))) == (32, stale_steps)

    Path("c.config").write_text(DOUBLED)
    wait_for_step("c", sites["c"], rows=16)
    Path("hold").unlink()
    for process in (*sites.values(), syncer):
        output = output_of(process)
        assert not [word for word in ("Traceback", "failed", "error") if word in output], output
    main(["status", "run"])
    assert "ended early" not in capsys.readouterr().out
    summary = json.loads(Path("run/summary.json").read_text())
    assert summary["recipe"]["trained_tokens"] == pytest.approx(200 * 32, rel=0.05)


def test_site_without_a_launcher__proposes_when_it_is_restarted_by_hand(start_syncer, start_python, capsys) -> None:
    def start_site(recipe: str):
        return start_python(*LOOP[1:], "a", *recipe.split(), ATOLL_JOIN="./run", ATOLL_NAME="a")

    def answer(text: str) -> subprocess.Popen[str]:
        """Start the command on a terminal, on which this text is typed."""
        keyboard, terminal = pty.openpty()
        os.write(keyboard, f"{text}\n".encode())
        command = [sys.executable, "-m", "atoll", *NEW_RECIPE]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(command, stdin=terminal, text=True, pass_fds=[keyboard], **pipes)
        os.close(terminal)
        os.close(keyboard)
        return process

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
    assert any("waiting up to" in line for line in declined.stdout)
    edited = start_site(DOUBLED)
    assert "the new plan was not confirmed" in output_of(declined, code=2)
    assert "in the run and 200 steps of 32 tokens in the learner" in output_of(edited, code=2)
    assert batch_tokens() == 16

    # No site runs now, but the run remembers the config that it has refused.
    assert main([*NEW_RECIPE, "--yes", "--wait", "0"]) == 2
    assert "to take the last config of one of a, add --from-site NAME" in capsys.readouterr().err
    assert main([*NEW_RECIPE, "--yes", "--wait", "0", "--from-site", "a"]) == 0
    wait_for_step("a", start_site(DOUBLED), rows=32)
