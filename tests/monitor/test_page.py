"""The dashboard: what it says of healthy and of sick runs, as one file that works offline, and while a run goes on."""

from __future__ import annotations

import io
import json
import os
import re
import resource
import urllib.error
import urllib.request
from dataclasses import replace
from html.parser import HTMLParser
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from atoll.cli.main import main
from atoll.monitor.analysis.status import status as status_of
from atoll.monitor.display.dashboard import Dashboard, page
from atoll.monitor.display.live_view import draw
from atoll.monitor.display.page_data import ABSENT, BINS_MAX, OFFLINE, page_data
from atoll.monitor.display.run_end import close_run, closing_lines
from atoll.monitor.display.web import Response, WebServer
from atoll.monitor.remote.remote_status import public_status
from atoll.monitor.view.counters import POINTS_MAX, LossCurve
from atoll.monitor.view.reader import fold_run
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import WASTED, Announce, SessionId
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.logs.evaluations import EvalLine, append_eval, read_evals
from atoll.storage.tape.records import (
    GrantLine,
    MemberLine,
    NoticeLine,
    ReopenedLine,
    ReportLine,
    SessionEndLine,
    StageLine,
)
from simulator.specs import LearnerSpec, S
from simulator.world import World
from tests.support.tapes import tape_path
from tests.support.views import fold
from tests.support.world_tapes import crashed, equal, tape_of, world, write_tape


class Tags(HTMLParser):
    """What a browser would fetch, and whether tags match."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.fetched: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.fetched += [f"{tag} {key}={value}" for key, value in attrs if key in ("src", "href")]
        if tag not in ("meta", "br", "link", "input"):
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def saved(*runs: Path) -> Any:
    """The figures in the page that the command writes."""
    path = runs[0].parent / "page.html"
    assert main(["dashboard", *map(str, runs), "--save", str(path)]) == 0
    (data,) = re.findall(r'<script id="data" type="application/json">(.*)</script>', path.read_text())
    return [{"name": report["name"], **report["data"]} for report in json.loads(data)["reports"]]


def test_saved__one_file_that_fetches_nothing__with_all_runs(tmp_path: Path) -> None:
    first = write_tape(tmp_path / "first", tape_of(crashed()))
    second = write_tape(tmp_path / "second", tape_of(world(equal(2))))
    append_eval(first, EvalLine(slot=20, loss=2.5, cpu_s=0.1, progress=0.25))
    runs = saved(first, second)
    tags = Tags()
    tags.feed((tmp_path / "page.html").read_text())
    assert (tags.open, tags.fetched) == ([], [])
    assert [run["name"] for run in runs] == ["first", "second"]
    assert runs[0]["evals"]["loss"] == [2.5]
    assert (runs[0]["evaluated"], runs[0]["evaluated_at"]) == (2.5, 0.25)
    summary = close_run(first, fold_run(first), is_paused=False)
    assert "2.5000 held-out at 25% of the run" in "\n".join(closing_lines(first, summary, fold_run(first)))


def test_learners__their_cells_tell_when_they_were_merged_and_when_offline() -> None:
    data = page_data(fold(tape_of(crashed())))
    cells = {learner["name"]: learner["cells"] for learner in data["learners"]}
    assert {len(row) for row in cells.values()} == {data["slot"] // 2} <= set(range(BINS_MAX + 1))
    assert min(cells["l0"][2:]) >= 75
    away = [number for number, cell in enumerate(cells["l1"]) if cell == OFFLINE]
    length_s = data["seconds"] / len(cells["l1"])
    assert away == list(range(away[0], away[-1] + 1))
    assert len(away) * length_s == pytest.approx(3, abs=2 * length_s)
    assert cells["l1"][-1] >= 75


def test_events__say_when_a_learner_went_offline_and_came_back() -> None:
    seconds = {text: round(at_s) for at_s, text in page_data(fold(tape_of(crashed())))["events"]}
    assert seconds["l1 joined"] == 0
    assert seconds["l1 went offline (connection closed)"] == 6
    assert [at_s for text, at_s in seconds.items() if text.startswith("l1 came back after 3.")] == [9]


def test_marks__show_a_kill__but_not_the_end_of_the_run() -> None:
    marks = page_data(fold(tape_of(crashed())))["departures"]
    assert (marks["text"], marks["t"]) == (["l1"], [pytest.approx(6, abs=0.1)])


def test_the_learning_rate__includes_its_scale() -> None:
    lines = [replace(line, lr=0.01) if isinstance(line, ReportLine) else line for line in tape_of(crashed())]
    first, *others = lines
    scaled = replace(first, settings=first.settings | {"lr_scale": 0.5})
    assert set(page_data(fold([scaled, *others]))["rates"]["lr"]) == {0.005}


@pytest.mark.parametrize("turn", ["rollback", "fork"])
def test_the_curve__continues_at_the_tokens_of_its_checkpoint(turn: str) -> None:
    run = World(seed=1, learners=equal(2), fragments=4, interval=8, steps=300)
    run.run_until(lambda: run.clock.now_ns > 15 * S, limit_s=60)
    target = run.syncer.snapshot().committed.ancestors()[-3]
    assert run.syncer.roll_back(target, ReasonCode.ROLLED_BACK)
    run.run()
    first, *lines = tape_of(run)
    if turn == "fork":
        index, reopened = next((index, line) for index, line in enumerate(lines) if isinstance(line, ReopenedLine))
        stage = StageLine(plan=run.first_plan, earlier_tokens=target.tokens)
        later = [line for line in lines[index + 1 :] if not isinstance(line, SessionEndLine)]
        lines = [replace(reopened, stage=stage), *later]
    data = page_data(fold([first, *lines]))
    assert data["stages"]["text"] == [turn]
    assert data["stages"]["tokens"] == [round(target.tokens)]
    tokens = [count for count in data["curve"]["tokens"] if count is not None]
    assert tokens == sorted(tokens)
    assert (tokens[0] > target.tokens) == (turn == "fork")
    assert tokens[-1] == pytest.approx(600_000, rel=0.05)


def test_late_learner__is_absent_before() -> None:
    late = LearnerSpec(name="late", joins_at_ns=8 * S)
    data = page_data(fold(tape_of(world([*equal(2), late]))))
    assert data["learners"][-1]["cells"][0] == ABSENT


@pytest.mark.parametrize(
    ("back_after_ns", "stop_s", "level", "words"),
    [
        (None, 12, "bad", "2 of 3 learners take part: l1 "),
        (3 * S, 12, "good", "All 3 learners take part."),
        (3 * S, None, "good", "The run is over. All 3 learners took part."),
        (None, None, "busy", "The run is over. l1 left before its end."),
    ],
)
def test_verdict__does_every_learner_take_part(
    back_after_ns: int | None, stop_s: int | None, level: str, words: str
) -> None:
    lines = tape_of(crashed(back_after_ns))
    data = page_data(fold(line for line in lines if stop_s is None or line.now_ns < stop_s * S))
    assert (data["level"], data["verdict"][: len(words)]) == (level, words)


@pytest.mark.parametrize("count", [1, 2, 40, 400])
def test_a_run_that_has_hardly_begun(count: int) -> None:
    data = page_data(fold(tape_of(world(equal(2)))[:count]))
    assert data["verdict"]


def test_names__cannot_end_the_script() -> None:
    lines = tape_of(world(equal(2)))
    lines.insert(3, MemberLine(0, SessionId("</script>x", 1), "joining", "joining", Reason(ReasonCode.EVICTED, "<b>")))
    names = [learner["name"] for learner in page_data(fold(lines))["learners"]]
    assert "</script>x" in names
    assert b"</script>x" not in page(json.dumps(names).encode())


def test_wasted_work__is_said_until_the_learner_is_restarted() -> None:
    lines = tape_of(world(equal(3)))
    half = len(lines) // 2
    lines = [
        *lines[:half],
        NoticeLine(lines[half].now_ns, "learners l0 and l2 differ in their frozen parameters", WASTED, ("l0", "l2")),
    ]
    data = page_data(fold(lines))
    assert (data["level"], data["verdict"]) == ("busy", "All 3 learners take part, but some work is wasted.")
    assert data["problems"] == ["learners l0 and l2 differ in their frozen parameters"]
    assert page_data(fold([*lines, GrantLine(lines[-1].now_ns, SessionId("l2", 9))]))["level"] == "good"


def test_refused_learner__has_one_advice() -> None:
    class Spiking(World):
        def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
            return True, True, 80.0 if announce.c_tokens % 1000 and self.clock.now_ns > 8 * S else 1.0

    made = Spiking(seed=3, learners=[*equal(3), LearnerSpec(name="sick", tokens=1001)], fragments=4, steps=400)
    made.run()
    data = page_data(fold(line for line in tape_of(made) if line.now_ns < 30 * S))
    assert data["verdict"].startswith("3 of 4 learners take part: sick trains, but was not merged in the last ")
    assert len(data["problems"]) == 1
    assert "its gradients spike: clip them" in data["problems"][0]


def test_served__as_the_run_grows__and_nothing_else(tmp_path: Path) -> None:
    lines = tape_of(crashed())
    run = write_tape(tmp_path / "run", lines[: len(lines) // 2])
    server = WebServer("127.0.0.1:0", Dashboard({"run": run}).routes)
    address = f"http://127.0.0.1:{server.port}/"

    def get(path: str, **request: Any) -> bytes:
        with urllib.request.urlopen(urllib.request.Request(address + path, **request), timeout=20) as answer:
            return bytes(answer.read())

    assert b">null</script>" in get("")
    before = json.loads(get("data.json"))[0]["data"]["slot"]
    tape_path(run).write_bytes(tape_path(write_tape(tmp_path / "whole", lines)).read_bytes())
    while (data := json.loads(get("data.json"))[0]["data"])["slot"] == before:
        pass
    assert data["phase"] == "over"
    for path, method, status in (("../run.toml", "GET", 404), ("data.json", "POST", 405)):
        with pytest.raises(urllib.error.HTTPError) as raised:
            get(path, method=method)
        assert raised.value.code == status
        raised.value.close()


def test_served__beside_a_thousand_connections() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    server = WebServer("localhost:0", {"/": lambda: Response(b"fine")})
    others = [os.dup(0) for _ in range(1100)]
    try:
        with urllib.request.urlopen(f"http://localhost:{server.port}/", timeout=20) as answer:
            assert answer.read() == b"fine"
    finally:
        for other in others:
            os.close(other)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_loss_curve__is_bounded_and_its_means_are_exact() -> None:
    curve = LossCurve()
    for step in range(5 * POINTS_MAX):
        curve.add(step, 2, 2.0 * step)
    assert len(curve.means(10**6)) <= POINTS_MAX
    points = curve.means(100)
    assert 50 <= len(points) <= 100
    gaps = [after[1] - before[1] for before, after in pairwise(points)]
    assert max(gaps) <= 2 * min(gaps), "evenly spread"
    before = 0
    for _, tokens, mean in points:
        steps = range(before, tokens // 2)
        assert mean == pytest.approx(sum(steps) / len(steps))
        before = tokens // 2


def test_status__of_a_run_whose_syncer_was_killed__says_so_and_does_not_wait(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = tape_of(crashed())
    run_dir = write_tape(tmp_path / "run", lines[: len(lines) // 2])
    os.utime(tape_path(run_dir), (1, 1))
    for follow in ([], ["--follow"]):
        assert main(["status", str(run_dir), *follow]) == 0
        said = " ".join(capsys.readouterr().out.split())
        assert "the syncer was killed, or its machine failed; `atoll export RUN" in said
    assert saved(run_dir)[0]["verdict"] == (
        "The run was interrupted. All 3 learners took part. "
        f"To continue the run, repeat its command with --run {run_dir}."
    )


@pytest.mark.parametrize("command", ["dashboard", "status"])
@pytest.mark.parametrize("what", ["missing", "a file", "no run", "empty", "dead", "damaged", "gap"])
def test_commands__what_is_no_run(command: str, what: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run_dir = tmp_path / "run"
    lines = tape_of(world(equal(2), steps=24))
    told = {
        "missing": "does not exist; give the directory of a run",
        "a file": "is a file; give the directory of a run",
        "no run": "holds no run: run.toml is missing",
        "empty": "has not begun, because no learner has joined yet; start one with its ticket",
        "dead": "never began: its syncer ended before a learner joined; repeat the command that started it",
        "damaged": "is damaged at byte",
        "gap": "lines are missing; restore the file from a copy",
    }
    if what == "a file":
        run_dir.write_text("")
    elif what == "no run":
        run_dir.mkdir()
    elif what != "missing":
        tape = tape_path(write_tape(run_dir, [] if what in ("empty", "dead") else lines))
        rows = tape.read_bytes().splitlines(keepends=True)
        if what == "damaged":
            tape.write_bytes(b"".join([*rows[:5], b"{\n", *rows[5:]]))
        elif what == "gap":
            tape.write_bytes(b"".join(rows[:5] + rows[7:]))
        elif what == "dead":
            os.utime(tape, (1, 1))
    more = ["--save", str(tmp_path / "page.html")] if command == "dashboard" else []
    assert main([command, str(run_dir), *more]) == 2
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.startswith("atoll: ")
    assert said.err.count("\n") == 1
    assert told[what] in said.err


def test_save__a_file_that_cannot_be_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = write_tape(tmp_path / "run", tape_of(world(equal(2), steps=24)))
    for path, reason in (("none/x.html", "No such file or directory"), (".", "Is a directory")):
        assert main(["dashboard", str(run), "--save", str(tmp_path / path)]) == 2
        assert f"cannot be written: {reason}; give another file with --save" in capsys.readouterr().err


def test_evals__torn_and_damaged_lines_are_ignored(tmp_path: Path) -> None:
    append_eval(tmp_path, EvalLine(slot=1, loss=3.0, cpu_s=0.0))
    append_eval(tmp_path, EvalLine(slot=2, loss=2.0, cpu_s=0.0))
    path = tmp_path / "evals.jsonl"
    whole = path.read_bytes()
    for stop in range(len(whole)):
        path.write_bytes(whole[:stop])
        assert len(read_evals(tmp_path)) == whole[:stop].count(b"\n")
    path.write_bytes(b'x\n{"slot":3,"loss":null,"cpu_s":0.0}\n' + whole)
    assert [line.slot for line in read_evals(tmp_path)] == [1, 2]


def test_status__opens_with_the_headline__and_hides_the_errors_of_scripts_from_other_sites() -> None:
    lines = tape_of(world(equal(2)))
    view = RunView()
    for line in lines[: len(lines) // 2]:
        view.feed(line)
    failed = Reason(ReasonCode.FAILED, "OSError: https://data.example.org/?key=SECRET in [/data]")
    view.feed(MemberLine(view.last_ns, min(view.sessions), "ready", "ended", failed))
    console = Console(file=io.StringIO(), width=200)
    console.print(draw(status_of(view), 200))
    first, *rest = console.file.getvalue().splitlines()
    assert first == page_data(view)["verdict"] == json.loads(public_status(view))["headline"]
    assert first.startswith("1 of 2 learners take part")
    assert ("SECRET" in str(rest), b"SECRET" in public_status(view)) == (True, False)


@pytest.mark.parametrize("trained_s", [1, 8])
def test_undone_rollback__restores_the_first_curve__and_hides_the_second(trained_s: int) -> None:
    run = World(seed=1, learners=equal(2), fragments=4, interval=8, steps=300)
    run.run_until(lambda: run.clock.now_ns > 15 * S, limit_s=60)
    oldest, *_, newest = run.syncer.snapshot().committed.ancestors()
    assert run.syncer.roll_back(oldest, ReasonCode.ROLLED_BACK)
    run.run_until(lambda: run.clock.now_ns > (15 + trained_s) * S, limit_s=60)
    assert run.syncer.roll_back(newest, ReasonCode.ROLLED_BACK)
    run.run()
    curve = page_data(fold(tape_of(run)))["curve"]
    shown_s = [at_s for at_s, tokens in zip(curve["t"], curve["tokens"], strict=True) if tokens is not None]
    assert any(newest.now_ns / S - 2 < at_s < 15 for at_s in shown_s)
    assert not any(15.1 < at_s < 14.9 + trained_s for at_s in shown_s)
    assert shown_s[-1] == curve["t"][-1]
