"""Refused, missed, lost and miscounted work shows in status, report and advise, with its likely cause."""

from __future__ import annotations

import re
from dataclasses import fields, replace
from pathlib import Path

import pytest

from atoll.errors import ConfigError
from atoll.monitor.analysis import diagnostics
from atoll.monitor.analysis.diagnostics import advice, findings
from atoll.monitor.analysis.status import status
from atoll.monitor.display.page_data import page_data
from atoll.protocol.config import Length, Method, RunConfig, settings_of
from atoll.protocol.messages import Heartbeat, Hello, SessionId
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.tape.records import (
    GrantLine,
    NoticeLine,
    OutcomeLine,
    ProblemsLine,
    Record,
    ReportLine,
    SeedLine,
    SessionEndLine,
    SimilarityLine,
    SlotLine,
)
from atoll.syncer.machine.events import Received, Started, StreamOpened, Write
from atoll.syncer.machine.syncer import Syncer
from atoll.tensors.layout import TensorSpec, make_layout
from simulator.specs import S
from simulator.world import World
from tests.support.views import fold
from tests.support.world_tapes import equal, tape_of, work, world

FAR = Reason(ReasonCode.NORM_TOO_LARGE, "31")


@pytest.fixture(scope="module")
def tape() -> list[Record]:
    return tape_of(world(equal(3)))


def generation_of(tape: list[Record], name: str) -> int:
    return next(line.session.generation for line in tape if isinstance(line, ReportLine) and line.session.name == name)


def with_outcomes(tape: list[Record], count: int, outcome: str, reason: Reason, c_tokens: int = 1000) -> list[Record]:
    """The same with so many outcomes of l1, each of another fragment, in the middle of it."""
    half = len(tape) // 2
    now_ns = tape[half].now_ns
    session = generation_of(tape, "l1")
    outcomes = [
        OutcomeLine(now_ns, 9, work("l1", session, i % 4, 900 + i), c_tokens, outcome, reason) for i in range(count)
    ]
    return [*tape[:half], *outcomes, *tape[half:]]


def refused(tape: list[Record]) -> list[Record]:
    return with_outcomes(tape, 4, "refused", FAR)


def missed_round(tape: list[Record]) -> list[Record]:
    return with_outcomes(tape, 4, "missed", Reason(ReasonCode.SLOT_CLOSED, "slot 9"))


def other_units(tape: list[Record]) -> list[Record]:
    def more(line: Record) -> Record:
        mine = isinstance(line, ReportLine | SessionEndLine) and line.session.name == "l1"
        return replace(line, tokens=128 * line.tokens) if mine else line

    return [more(line) for line in tape]


def _with_fault(tape: list[Record], fault: str) -> list[Record]:
    return [*tape, SimilarityLine(tape[-1].now_ns, SessionId("l1", generation_of(tape, "l1")), -0.3, 0.2, 4.2, fault)]


def disagrees(tape: list[Record]) -> list[Record]:
    return _with_fault(tape, "direction")


def too_long(tape: list[Record]) -> list[Record]:
    return _with_fault(tape, "length")


def left(tape: list[Record]) -> list[Record]:
    def gone(line: Record) -> Record:
        if not (isinstance(line, SessionEndLine) and line.session.name == "l1"):
            return line
        lost = tuple(tokens // 2 for tokens in line.merged)
        kept = tuple(tokens - gone for tokens, gone in zip(line.merged, lost, strict=True))
        return replace(line, reason=Reason(ReasonCode.LEFT), lost=lost, merged=kept)

    return [gone(line) for line in tape]


TOLD = {
    refused: r"4 contributions of l1 refused, \d\.\d% of its computed tokens in these sessions; the last: its norm is "
    r"far above the usual for its fragment \(31\); its gradients spike: clip them; or its learning ",
    missed_round: r"none of l1's work was merged for a whole round, because it came "
    r"too late for the merge \(slot 9\); its round trip is too long",
    other_units: r"l1 reports 128,000 tokens per step, but the run's batch is 1,000, so it outweighs all other",
    disagrees: r"learner l1 disagrees with the other sites .similarity -0.30, expected 0.20., and its work may harm",
    too_long: r"learner l1 changes the model 4.2 times as much as the other sites do; check that it has their learning",
    left: r"l1 ended early \(its script ended before the run\) with 50\.0% of its work not merged: [\d,]+ ",
}


@pytest.mark.parametrize("trouble", TOLD, ids=lambda trouble: trouble.__name__)
def test_trouble__is_in_status_and_dashboard(tape: list[Record], trouble) -> None:
    lines = trouble(tape)
    told = re.compile(TOLD[trouble])
    view = fold(lines)
    assert any(map(told.search, status(view).warnings)), status(view).warnings
    assert any(told.search(found.text) for found in advice(view))
    assert any(map(told.search, page_data(view)["problems"]))


def test_trouble__of_a_good_run_there_is_none(tape: list[Record]) -> None:
    assert {found.kind for found in findings(fold(tape))} & {
        "refused",
        "units",
        "faulty",
        "missed round",
        "left",
    } == set()


def test_left__by_a_learner_that_is_back_is_of_an_earlier_session_and_needs_no_setting() -> None:
    made = World(seed=5, learners=equal(3), fragments=4, interval=8, steps=160)
    made.at(6 * S, lambda: made.crash("l1", back_after_ns=3 * S))
    made.run()
    kinds = {found.kind: found.text for found in advice(fold(tape_of(made)))}
    assert set(kinds) == {"left"}, "lost work is not followed by the verdict that all is well"
    assert kinds["left"].startswith("an earlier session of l1 ended early (it was started again) with ")


@pytest.mark.parametrize("count", [1, 3])
def test_missed__is_told_only_of_a_whole_round(tape: list[Record], count: int) -> None:
    lines = with_outcomes(tape, count, "missed", Reason(ReasonCode.SLOT_CLOSED, "slot 9"))
    assert "missed round" not in {found.kind for found in findings(fold(lines))}


def test_missed__a_merge_in_between_begins_the_round_anew(tape: list[Record]) -> None:
    lines = list(tape)
    session = generation_of(tape, "l1")
    for where, fragments in ((len(tape) // 2, (2, 3)), (len(tape) // 4, (0, 1))):  # l1 is merged in each slot between
        now_ns = lines[where].now_ns
        missed = (
            OutcomeLine(
                now_ns, 9, work("l1", session, p, 900 + p), 100, "missed", Reason(ReasonCode.SLOT_CLOSED, "slot 9")
            )
            for p in fragments
        )
        lines[where:where] = missed
    assert "missed round" not in {found.kind for found in findings(fold(lines))}


def test_missed__at_the_end_of_a_run_is_no_trouble(tape: list[Record]) -> None:
    assert "missed round" not in {
        f.kind for f in findings(fold(with_outcomes(tape, 4, "missed", Reason(ReasonCode.RUN_ENDING))))
    }


def test_trouble__is_told_before_there_is_enough_to_judge_settings(tape: list[Record]) -> None:
    first = next(i for i, line in enumerate(tape) if isinstance(line, ReportLine) and line.session.name == "l1")
    now_ns = tape[first].now_ns
    session = generation_of(tape, "l1")
    view = fold(
        [
            *tape[: first + 1],
            OutcomeLine(now_ns, 1, work("l1", session, 1, 1), 100, "refused", Reason(ReasonCode.NOT_FINITE)),
        ]
    )
    assert [found.kind for found in findings(view)] == ["refused"]
    assert "look at its data" in advice(view)[0].text


def test_troubles__of_many_learners_are_counted() -> None:
    lines = tape_of(world(equal(9)))
    now_ns = lines[-1].now_ns
    session = 7
    outcomes = [OutcomeLine(now_ns, 9, work(f"l{i}", session, 1, 900), 100, "refused", FAR) for i in range(9)]
    told = [found.text for found in findings(fold([*lines, *outcomes])) if found.kind == "refused"]
    assert len(told) == 4
    assert told[-1] == "6 more: see the dashboard"


# ---------------------------------------------------------------- advice that can be followed


def test_advice__names_only_settings_that_there_are() -> None:
    """What cannot be set was recommended: grace_factor and stale_max are no options of any command."""
    code = Path(diagnostics.__file__).read_text().partition('"""')[2].partition('"""')[2]
    known = {field.name for field in fields(Method)} | {"learner.progress", "step(tokens)", "advice"}
    for text in (*(reason.remedy for reason in ReasonCode), code):
        named = set(re.findall(r"`([^`\s]+)`", text))
        assert named <= known, named - known


def test_quorum__above_what_is_expected_is_refused_with_the_remedy() -> None:
    with pytest.raises(ConfigError, match="quorum=2 must be between 1 and --option=1; raise --option with it"):
        settings_of(Method(quorum=2), learners=1, counted_as="--option")


# ---------------------------------------------------------------- who is awaited


def before_version_0(lines: list[Record]) -> list[Record]:
    return lines[: next(i for i, line in enumerate(lines) if isinstance(line, SeedLine))]


def test_status__says_who_is_to_hand_in_version_0(tape: list[Record]) -> None:
    waiting = before_version_0(tape)
    assert status(fold(waiting[:1])).headline == (
        "Waiting for the model's first parameters: no learner is online. Start a learner with the run's ticket."
    )
    first = next(i for i, line in enumerate(waiting) if isinstance(line, GrantLine))
    assert status(fold(waiting[: first + 1])).headline == "Waiting for the model's first parameters from l0."
    assert status(fold(waiting)).headline == "Waiting for the model's first parameters from one of l0, l1, l2."
    assert status(fold(tape[: len(waiting) + 1])).headline == "Waiting for 3 more learners."


def test_status__of_a_seeder_that_hands_nothing_in_says_what_the_syncer_says(tape: list[Record]) -> None:
    specs = [TensorSpec("t", (10,), "float32")]
    layout = make_layout(specs, 1)
    core = Syncer(RunConfig(run_id="r", fragments=1, interval=4), Plan(length=Length(steps=8), sites=2), layout)
    core.handle(Started(1, has_init=False), now_ns=0)
    for stream, name in ((1, "a"), (2, "b")):
        hello = Hello(PROTOCOL_VERSION, "", name, 0, layout.fingerprint, layout.tensors())
        core.handle(StreamOpened(stream, hello), now_ns=0)
    actions = []
    for second in range(1, 12):
        for stream in (1, 2):
            actions += core.handle(Received(stream, Heartbeat(0, False)), now_ns=second * S)
    lines = [action.record for action in actions if isinstance(action, Write)]
    notice = next(line for line in lines if isinstance(line, NoticeLine))
    problems = next(line for line in lines if isinstance(line, ProblemsLine))
    assert status(fold([*before_version_0(tape), problems])).headline == f"Waiting: {notice.text}."


def test_a_tape_that_does_not_grow__is_told_while_learners_are_ready(tape: list[Record], tmp_path: Path) -> None:
    cut = next(i for i, line in enumerate(tape) if isinstance(line, SlotLine) and line.slot == 2)
    running = fold(tape[:cut])
    assert running.ready_names()
    for silent_s, told in ((1.0, False), (60.0, True)):
        running.silent_s = silent_s
        assert any("has not grown for 60 s" in text for text in status(running).warnings) == told
    running.lifecycle.suspend(is_tape_closed=False)
    assert not any("has not grown" in text for text in status(running).warnings)
    assert {row.state for row in status(running).learners} & {"ready", "idle", "joining"} == set()


@pytest.mark.parametrize(("steps", "is_reported"), [(80, True), (800, False)])
def test_work_lost_in_a_crash__is_reported_only_while_it_matters(steps: int, is_reported: bool) -> None:
    made = World(seed=3, learners=equal(2), fragments=2, interval=8, steps=steps)
    made.at(2 * S, lambda: made.crash("l1", back_after_ns=S))
    made.run()
    texts = [finding.text for finding in findings(fold(tape_of(made)))]
    assert any("it came back, no action needed" in text for text in texts) == is_reported
