"""Which events may be handled in the middle of a step."""

from __future__ import annotations

from atoll.learner.core import split_prompt_events
from atoll.protocol.agent_messages import MessageReceived, UpdateArrived
from atoll.protocol.messages import Merged, Pace, Version, Welcome


def test_an_update__overtakes_other_events__but_no_welcome() -> None:
    old, new = (UpdateArrived(0, Version(1, n), n, n, Merged()) for n in (1, 2))
    pace = MessageReceived(Pace(0, 0, 0), at_ns=0)
    welcome = MessageReceived(Welcome(8, 1, False, (), 0, 0, "running", ()), at_ns=0)
    assert split_prompt_events([pace, old, welcome, new]) == ([old], [pace, welcome, new])
