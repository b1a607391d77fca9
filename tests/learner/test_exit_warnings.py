"""Warnings at the end of a learner."""

from __future__ import annotations

import logging

import pytest

from atoll.learner.machine.ledger import LearnerLedger
from atoll.learner.process.log_lines import warn_at_the_end, warn_of_leaving
from atoll.protocol.reasons import ReasonCode

SIZES = (30, 10)


def book_of(tokens: int, *, lost: int = 0) -> LearnerLedger:
    ledger = LearnerLedger.empty(2)
    ledger.step(tokens, 1.0)
    for fragment in ledger.fragments:
        fragment.local_tokens -= lost
        fragment.lost += lost
    return ledger


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.parametrize(
    ("reason", "advised"), [(ReasonCode.LEFT, True), (ReasonCode.STOPPING, False), (ReasonCode.INTERRUPTED, False)]
)
def test_leaving__says_how_much__and_what_to_do_where_the_loop_just_ended(reason, advised, caplog) -> None:
    warn_of_leaving("a", SIZES, book_of(200, lost=50), 0.25, reason)
    (line,) = said(caplog)
    assert "leaves at 25% of the run: of its 200 tokens the last 150 are not merged" in line
    assert ("go over the data again" in line) == advised


def test_leaving__without_work_or_with_an_error__is_silent(caplog) -> None:
    warn_of_leaving("a", SIZES, LearnerLedger.empty(2), 0.0, ReasonCode.LEFT)
    warn_of_leaving("a", SIZES, book_of(200), 0.5, ReasonCode.DIVERGED)
    assert not said(caplog)


@pytest.mark.parametrize(("lost", "told"), [(0, 0), (2, 0), (3, 1)])
def test_the_end__is_told_where_more_than_a_hundredth_is_not_merged(lost, told, caplog) -> None:
    warn_at_the_end("a", SIZES, book_of(200, lost=lost))
    assert len(said(caplog)) == told
