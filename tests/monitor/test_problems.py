"""A wait without a time limit shows its cause and a way out, in the headline and at the sites, until it is over."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from atoll.control.requests import request_stop
from atoll.control.stored_run import StoredRun
from atoll.learner.process.log_lines import REMINDER_EVERY_S, ProblemLog
from atoll.monitor.analysis.diagnostics import findings
from atoll.monitor.analysis.finding import FindingKind
from atoll.monitor.analysis.status import status
from atoll.monitor.remote.remote_status import public_status
from atoll.monitor.view.run_view import RunView
from atoll.protocol.messages import Heartbeat, Leave, Report, SiteNetwork, Timings
from atoll.protocol.problems import Problem, Problems
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.directory.operator_requests import ask_to_note, pending_request
from atoll.storage.tape.records import CheckpointLine, NoticeLine, Record, RunLine
from atoll.syncer.machine.events import (
    Load,
    Loaded,
    PauseRequested,
    Pruned,
    RollBack,
    Saved,
    SaveFailed,
    SettingsRequested,
    ShardBack,
    ShardLost,
    StopRequested,
    StreamClosed,
)
from atoll.syncer.machine.lifecycle.checkpoints import RETRY_NS
from tests.support.syncer_bench import Bench, S


def after_one_merge(shards: int = 1) -> Bench:
    bench = Bench(grace_factor=0.0, shards=shards, join=lambda fragment, hashes: hashes[0])
    bench.join("a")
    bench.arrive("a", bench.announce("a", 1, 1, steps=2))
    bench.report("a", 2)
    return bench


def view_of(bench: Bench) -> RunView:
    view = RunView()
    view.feed(RunLine(0, "", bench.config.to_dict(), "", bench.layout.fragment_sizes, {}, ()))
    for record in bench.written(Record):
        view.feed(record)
    return view


def headline_of(bench: Bench) -> str:
    return status(view_of(bench)).headline


def problem_at(bench: Bench, site: str) -> str:
    """Return the problem that a site has received, which must be the headline's."""
    [problem] = bench.sent_to(site, Problems)[-1].problems
    assert headline_of(bench) == f"Waiting: {problem}."
    return str(problem)


def test_an_offline_shard__is_shown_to_a_late_site_too() -> None:
    bench = after_one_merge(shards=2)
    bench.feed(ShardLost(1))
    bench.hello("late")
    assert problem_at(bench, "a") == problem_at(bench, "late")
    assert "`atoll shard`" in problem_at(bench, "a")
    bench.feed(ShardBack(1))
    assert "shard" not in headline_of(bench)


def test_a_pause_while_a_shard_is_offline__says_what_is_not_saved() -> None:
    bench = after_one_merge(shards=2)
    bench.feed(ShardLost(1))
    bench.feed(PauseRequested())
    assert "only the checkpoint of slot 0 is saved" in bench.written(NoticeLine)[-1].text


def test_a_slow_network_within_a_site__is_a_problem_until_the_rounds_are_long_enough() -> None:
    bench = Bench(grace_factor=0.0, steps=1000)
    bench.join("a")
    network = SiteNetwork(bytes_per_s=125_000_000, round_bytes=1_000_000_000)
    steps = itertools.count(2, 2)

    def problems_after_rounds_of(round_s: int) -> str:
        for step in itertools.islice(steps, 60):
            for _ in range(round_s // 2):
                bench.pass_ns(S)
                bench.beat("a", step - 1)
            bench.receive_from("a", Report(bench.counters(step), site_network=network))
        newest = bench.sent_to("a", Problems)[-1:]
        return " ".join(str(problem) for message in newest for problem in message.problems)

    assert "network" not in problems_after_rounds_of(14)
    assert re.search(r"a may miss merges, .* carries 1,000 Mbit/s of the 1,0\d\d", problems_after_rounds_of(10))
    assert "may miss merges" in problems_after_rounds_of(14), "it does not come and go with small changes"
    assert "network" not in problems_after_rounds_of(20)


def test_a_model_that_nobody_holds() -> None:
    bench = after_one_merge(shards=2)
    bench.feed(ShardLost(1))
    bench.feed(ShardBack(1))
    bench.pass_ns(6 * S)
    assert "holds the newest model (a); reconnect one, or start any learner" in problem_at(bench, "a")


def test_a_lost_checkpoint__names_a_new_run__and_a_restored_one_ends_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = after_one_merge(shards=2)
    answer = bench.answer

    def lose_files(event: object) -> None:
        if isinstance(event, Loaded):
            load = next(action for action in reversed(bench.actions) if isinstance(action, Load))
            if load.checkpoints:
                event = Loaded(event.turn, load.checkpoints[-1].name, "missing", unreadable=True)
        answer(event)

    monkeypatch.setattr(bench, "answer", lose_files)
    bench.receive_from("a", Leave(Reason(ReasonCode.JOB_ENDED), bench.counters(2), Timings()))
    bench.feed(ShardLost(1))
    bench.feed(ShardBack(1))
    for _ in range(10):
        bench.pass_ns(S)
    assert re.search(r"restore checkpoints/ .* the model is lost: start a new run", headline_of(bench))
    monkeypatch.undo()
    for _ in range(10):
        bench.pass_ns(S)
    assert any(isinstance(action, RollBack) for action in bench.actions)


def test_a_final_checkpoint_that_cannot_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = after_one_merge()

    def fail_to_save(event: object) -> None:
        bench.feed(SaveFailed(event.name, "disk full", False) if isinstance(event, Saved) else event)

    monkeypatch.setattr(bench, "answer", fail_to_save)
    bench.feed(StopRequested())
    bench.pass_ns(100 * S)
    assert "(disk full); the syncer keeps trying, so free space" in problem_at(bench, "a")
    monkeypatch.undo()
    bench.pass_ns(RETRY_NS)
    assert "disk full" not in headline_of(bench)


def test_a_store_that_keeps_old_checkpoints() -> None:
    bench = after_one_merge()
    bench.feed(Pruned("AccessDenied"))
    assert "AccessDenied" not in headline_of(bench), "one failure may pass"
    bench.feed(Pruned("AccessDenied"))
    assert "old checkpoints cannot be deleted (AccessDenied)" in headline_of(bench)
    bench.feed(Pruned())
    assert "AccessDenied" not in headline_of(bench)


def test_checkpoint_minutes__set_the_time_between_checkpoints() -> None:
    bench = after_one_merge()
    bench.feed(SettingsRequested("name", (("checkpoint_minutes", 60),)))
    counts = []
    for minutes in (59, 2):
        for _ in range(60 * minutes):
            bench.pass_ns(S)
        counts.append(len(bench.written(CheckpointLine)))
    assert counts == [0, 1]


@pytest.mark.parametrize("reason", [ReasonCode.FAILED, ReasonCode.JOB_ENDED, ReasonCode.STOPPING])
def test_a_run_without_learners(reason: ReasonCode) -> None:
    bench = after_one_merge()
    bench.receive_from("a", Leave(Reason(reason), bench.counters(2), Timings()))
    assert headline_of(bench).endswith(
        f"({reason.sentence}). The run waits: start a learner, or end it with `atoll stop RUN`."
    )


def test_a_failed_site__is_listed_with_its_error__except_for_other_sites() -> None:
    bench = after_one_merge()
    bench.receive_from("a", Leave(Reason(ReasonCode.FAILED, "KeyError on rank 3"), bench.counters(2), Timings()))
    view = view_of(bench)
    [absence] = (finding.text for finding in findings(view) if finding.kind is FindingKind.ABSENT)
    assert "ago, because its script failed (KeyError on rank 3); to bring back a" in absence
    assert b"KeyError" not in public_status(view)


@pytest.mark.parametrize(
    "end_wait",
    [
        lambda bench: bench.beat("a", 2),
        lambda bench: bench.report("a", 3),
        lambda bench: bench.feed(StreamClosed(bench.streams["a"])),
    ],
    ids=["the rank answers", "the site trains", "the site dies"],
)
def test_ranks_that_wait_for_each_other(end_wait: Callable[[Bench], object]) -> None:
    bench = after_one_merge()
    bench.receive_from("a", Heartbeat(2, waiting=False, awaited_rank=3))
    assert "Problem: a waits for its rank 3; check that rank's log" in headline_of(bench)
    end_wait(bench)
    assert "rank" not in headline_of(bench)


def test_a_site__logs_a_problem_at_once__and_repeats_it_until_it_is_over(caplog: pytest.LogCaptureFixture) -> None:
    log = ProblemLog()
    for now_s in (0, 1, REMINDER_EVERY_S):
        log.receive(Problems((Problem("cause", "remedy"),)))
        log.log_due(now_s)
    log.receive(Problems())
    log.log_due(9 * REMINDER_EVERY_S)
    assert caplog.messages == ["cause; remedy"] * 2


def test_stop__does_not_wait_for_a_request_that_no_syncer_will_answer(tmp_path: Path) -> None:
    ask_to_note(tmp_path, "left behind")
    request_stop(StoredRun(tmp_path), print)
    assert pending_request(tmp_path).stop
