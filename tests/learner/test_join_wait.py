"""A learner without a session says why it waits, and a spare does not wait for ever."""

import pytest

from atoll.errors import SyncerGoneError
from atoll.learner.process.join_wait import JoinWait
from atoll.protocol.messages import RefusalKind
from atoll.protocol.site_link.agent_messages import StreamLost

PAUSED = StreamLost("the run is paused", RefusalKind.PAUSED)
SPARE = StreamLost("b is a spare", RefusalKind.SPARE)
SILENCE = StreamLost("connection refused")
WEEK_S = 7 * 86_400.0


def test_each_new_reason__is_logged_once(caplog) -> None:
    JoinWait("host:1", 10).receive([PAUSED, PAUSED, SILENCE, SPARE, SPARE, PAUSED], 0)
    assert [line.partition(";")[0] for line in caplog.messages] == [PAUSED.reason, SPARE.reason, PAUSED.reason]


def test_spare__gives_up_once_no_syncer_has_answered_for_its_timeout(caplog) -> None:
    wait = JoinWait("host:1", 10)
    wait.receive([SPARE, SILENCE], 0)
    assert "does not answer, so the run may be over" in caplog.messages[-1]
    wait.receive([SPARE], 9)
    assert caplog.messages[-1].startswith(SPARE.reason)
    wait.receive([SILENCE], WEEK_S)
    wait.receive([SILENCE], WEEK_S + 9)
    with pytest.raises(SyncerGoneError, match=r"host:1 for 10 s \(offline_timeout_s\)"):
        wait.receive([], WEEK_S + 10)


def test_spare_in_a_pause__outlasts_its_syncer(caplog) -> None:
    wait = JoinWait("host:1", 10)
    wait.receive([SPARE, PAUSED, SILENCE], 0)
    wait.receive([], WEEK_S)
    assert caplog.messages[-1].startswith(PAUSED.reason)
