"""Sites that keep differing in their data are reported, once."""

import pytest

from atoll.protocol.messages import Counters, Report
from atoll.storage.tape.records import NoticeLine
from atoll.syncer.machine.events import Write
from atoll.syncer.machine.findings.differences import Differences
from atoll.syncer.machine.findings.problems import ProblemPublisher
from tests.support.syncer_bench import two


@pytest.mark.parametrize(("rounds", "count"), [(15, 0), (60, 1)])
def test_other_data__is_reported_after_a_grace_period(rounds: int, count: int) -> None:
    core = two().core
    differences = Differences(core._ctx, core.roster)
    publisher = ProblemPublisher(core._ctx, core.roster)
    fragments = core._ctx.config.fragments
    for slot in range(60 * fragments):
        for index, member in enumerate(core.roster):
            member.data.identity = index * (slot < rounds * fragments)
            differences.record_report(member, Report(Counters()), slot)
        publisher.publish_changes()
    lines = (each.record for each in core._ctx.take_actions() if isinstance(each, Write))
    assert ["has read other data" in line.text for line in lines if isinstance(line, NoticeLine)] == [True] * count
