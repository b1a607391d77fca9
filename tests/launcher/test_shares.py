"""Real sites come and go without an option, and their batches follow (R46)."""

from __future__ import annotations

import json
import signal
import sys
from itertools import groupby
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.protocol.reasons import ReasonCode
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import SessionEndLine, SlotLine
from atoll.testing.lab import TORCHRUN
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.paths import SCRIPTS

pytestmark = pytest.mark.slow
SCRIPT = str(SCRIPTS / "shares.py")
DEADLINE_S = 150


class Sites:
    """A syncer without options, and its sites."""

    def __init__(self, start_atoll, start_python, folder: Path) -> None:
        self._start_atoll = start_atoll
        self._start_python = start_python
        self.folder = folder
        self.syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0", *FAST)
        wait_for((folder / "run/ticket").exists, "the syncer", of=self.syncer)

    def start(self, name: str, kind: str, *, ranks: int = 1, launched: bool = True):
        environ = {"ATOLL_JOIN": (self.folder / "run/ticket").read_text(), "ATOLL_NAME": name}
        if not launched:
            return self._start_python(SCRIPT, kind, **environ)
        python = (*TORCHRUN, "--nproc-per-node", str(ranks)) if ranks > 1 else (sys.executable,)
        return self._start_atoll("run", "--", *python, SCRIPT, kind, **environ)

    def steps(self, rank: str) -> list[dict]:
        file = self.folder / f"{rank}.steps"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def await_rows(self, process, rank: str, rows: int) -> None:
        def has_rows() -> bool:
            return [len(step["rows"]) for step in self.steps(rank)[-10:]] == [rows] * 10

        wait_for(has_rows, f"steps of {rows} rows at {rank}", of=process, deadline_s=DEADLINE_S)

    def history(self, rank: str) -> list[tuple[int, float]]:
        """Return each batch that a rank has had, with its translation."""
        return [key for key, _ in groupby((len(step["rows"]), step["k"]) for step in self.steps(rank))]

    def finish(self, *processes) -> list[str]:
        assert main(["stop", str(self.folder / "run")]) == 0
        outputs = [process.communicate(timeout=DEADLINE_S)[0] for process in (*processes, self.syncer)]
        assert [process.returncode for process in (*processes, self.syncer)] == [0] * len(outputs), outputs
        assert "Traceback" not in "".join(outputs)
        return outputs

    def ends(self, name: str) -> list[tuple[ReasonCode, int]]:
        records = (entry.record for entry in read_tape(self.folder / "run/tape"))
        lines = [line for line in records if isinstance(line, SessionEndLine) and line.session.name == name]
        return [(line.reason.code, sum(line.lost)) for line in lines]


@pytest.fixture
def sites(start_atoll, start_python, tmp_path: Path) -> Sites:
    return Sites(start_atoll, start_python, tmp_path)


def test_an_elastic_loop__grows_to_three_sites_and_loses_one__without_losing_a_step(sites: Sites) -> None:
    first = sites.start("a", "elastic", ranks=2)
    sites.await_rows(first, "a.1", 12)
    second = sites.start("b", "elastic")
    sites.await_rows(second, "b.0", 12)
    third = sites.start("c", "elastic", launched=False)
    sites.await_rows(third, "c.0", 8)
    sites.await_rows(first, "a.1", 4)
    second.send_signal(signal.SIGTERM)
    second.communicate(timeout=DEADLINE_S)
    steps = len(sites.steps("a.0"))
    wait_for(lambda: len(sites.steps("a.0")) > steps + 20, "further steps", of=first)
    *_, console = sites.finish(first, third)
    assert sites.history("a.0") == sites.history("a.1") == [(12, 1), (6, 2), (4, 3)]
    assert [len(step["rows"]) for step in sites.steps("a.0")] == [len(step["rows"]) for step in sites.steps("a.1")]
    assert sites.ends("a") == [(ReasonCode.FINISHED, 0)]
    assert "the run has grown from 2 to 3 sites; each aims at 8 tokens per step" in console
    rows = [row for rank in ("a.0", "a.1", "b.0", "c.0") for step in sites.steps(rank) for row in step["rows"]]
    assert len(set(rows)) == len(rows)


@pytest.mark.parametrize(("kind", "ranks"), [("stored", 2), ("short", 1)])
def test_another_loop__restarts_alone__after_its_upload(sites: Sites, kind: str, ranks: int) -> None:
    first = sites.start("a", kind, ranks=ranks)
    sites.await_rows(first, "a.0", 24 // ranks)
    second = sites.start("b", kind)
    sites.await_rows(first, "a.0", 12 // ranks)
    sites.await_rows(second, "b.0", 12)
    outputs = sites.finish(first, second)
    assert [output.count("restarts: sites have come or gone") for output in outputs[:2]] == [1, 0]
    assert sites.ends("a") == [(ReasonCode.NEW_SHARE, 0), (ReasonCode.FINISHED, 0)]
    rows = [row for rank in ("a.0", "a.1", "b.0") for step in sites.steps(rank) for row in step["rows"]]
    assert len(set(rows)) == len(rows)


@pytest.mark.parametrize("kind", ["program", "stream"])
def test_a_third_site__shrinks_the_micro_batch__unless_a_stream_is_divided_by_batches(sites: Sites, kind: str) -> None:
    first = sites.start("a", kind)
    sites.await_rows(first, "a.0", 24)
    second = sites.start("b", kind)
    sites.await_rows(second, "b.0", 12)
    sites.await_rows(first, "a.0", 12)
    third = sites.start("c", kind)
    if kind == "stream":
        assert any("is a spare" in line for line in third.stdout)
    else:
        for rank in ("a.0", "b.0", "c.0"):
            sites.await_rows(third, rank, 8)
    sites.finish(first, second, third)
    assert sites.history("a.0") == [(24, 1), (12, 2), (8, 3)][: 2 if kind == "stream" else 3]
    rows = [row for rank in ("a.0", "b.0", "c.0") for step in sites.steps(rank) for row in step["rows"]]
    assert len(set(rows)) == len(rows)


def test_a_spare__says_why_it_waits__and_steps_in(sites: Sites) -> None:
    first = sites.start("a", "stored", launched=False)
    sites.await_rows(first, "a.0", 24)
    spare = sites.start("b", "elastic")
    line = next(line for line in spare.stdout if "spare" in line)
    assert "1.5 times the recipe's; for smaller shares, state the batch in `join`, and pass elastic=True" in line
    assert not sites.steps("b.0")
    first.send_signal(signal.SIGTERM)
    first.communicate(timeout=DEADLINE_S)
    sites.await_rows(spare, "b.0", 24)
    sites.finish(spare)
    assert sites.history("b.0") == [(24, 1)]


def test_a_site_that_is_restarting_as_the_run_ends__is_stopped_at_once(sites: Sites, start_atoll) -> None:
    ticket = (sites.folder / "run/ticket").read_text()
    command = f"exec {sys.executable} {SCRIPT} program"
    slow_restart = f"if [ -e started ]; then touch loading; sleep 600; fi; touch started; {command}"
    first = start_atoll("run", "--", "sh", "-c", slow_restart, ATOLL_JOIN=ticket, ATOLL_NAME="a")
    sites.await_rows(first, "a.0", 24)
    second = sites.start("b", "program")
    wait_for((sites.folder / "loading").exists, "the restart", of=first, deadline_s=DEADLINE_S)
    sites.await_rows(second, "b.0", 12)
    output, *_ = sites.finish(first, second)
    assert "the run ended before a could join" in output
    assert "does not answer" not in output


def test_sigterm_in_a_pause__loses_no_step__of_one_rank_or_two(sites: Sites) -> None:
    first = sites.start("a", "elastic", ranks=2)
    second = sites.start("b", "elastic")
    sites.await_rows(first, "a.1", 6)
    sites.await_rows(second, "b.0", 12)
    assert main(["pause", str(sites.folder / "run")]) == 0
    for site in (first, second):
        site.send_signal(signal.SIGTERM)
        site.communicate(timeout=DEADLINE_S)
    records = [entry.record for entry in read_tape(sites.folder / "run/tape")]
    merges = [(line.fragment, each) for line in records if isinstance(line, SlotLine) for each in line.merged]
    for name in "ab":
        newest_steps = {fragment: each.own_step for fragment, each in merges if each.id.session.name == name}
        assert set(newest_steps.values()) == {len(sites.steps(f"{name}.0"))}
