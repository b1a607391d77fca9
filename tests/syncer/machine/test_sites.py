"""Locking a site out, in virtual time, and following its ticket on disk (R35)."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.common.files import store_errors
from atoll.errors import RunError
from atoll.protocol.messages import Leave, Refuse, SessionId, Timings
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.directory.site_tickets import (
    SiteTicket,
    TicketState,
    read_site_tickets,
    revoke_site_ticket,
    write_site_ticket,
)
from atoll.storage.tape.records import OutcomeLine, SessionEndLine, SlotLine
from atoll.syncer.machine.events import MergeDone, SiteLockedOut, StreamClosed
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.serving import ticket_watch
from atoll.syncer.shard.rate_limits import RateLimits
from simulator.specs import MS, LearnerSpec
from tests.simulation.world import World
from tests.support.syncer_bench import Bench, S

NAMES = ("a", "a@lab", "a@lab2")
TICKET = SiteTicket("lab", "0" * 64, False, 0.0, TicketState.VALID)


@pytest.mark.parametrize("slot_closed", [False, True])
@pytest.mark.parametrize("state", ["announced", "complete", "away", "left"])
def test_locked_out_site__is_not_merged__and_the_others_are(state: str, slot_closed: bool) -> None:
    bench = Bench(learners=3, quorum=2)
    for name in NAMES:
        bench.join(name)
    announced = {name: bench.announce(name, 1, 1, steps=2) for name in NAMES}
    if state != "announced":
        bench.arrive("a@lab", announced["a@lab"])
    if state == "away":
        bench.feed(StreamClosed(bench.streams["a@lab"]))
    if state == "left":
        bench.receive_from("a@lab", Leave(Reason(ReasonCode.LEFT), bench.counters(2), Timings()))
    for name in NAMES[::2] if slot_closed else ():
        bench.report(name, 2)
    bench.feed(SiteLockedOut("lab", "it was revoked"))
    for name in NAMES[::2]:
        bench.report(name, 2)
        bench.arrive(name, announced[name])
        assert not bench.sent_to(name, Refuse)
    bench.pass_ns(S)
    assert [each.id.session.name for each in bench.written(SlotLine)[-1].merged] == ["a", "a@lab2"]
    assert [line.reason.code for line in bench.written(OutcomeLine)] == [ReasonCode.LOCKED_OUT]
    assert [line.session.name for line in bench.written(SessionEndLine)] == ["a@lab"]
    assert [each.kind for each in bench.sent_to("a@lab", Refuse)] == ["ticket"] * (state in ("announced", "complete"))


def test_merge_that_has_begun__is_committed() -> None:
    bench = Bench(auto=False)
    bench.join("a@lab")
    bench.arrive("a@lab", bench.announce("a@lab", 1, 1, steps=2))
    bench.report("a@lab", 2)
    for event in (SiteLockedOut("lab", ""), MergeDone(1, True, "u", 20, 1.0)):
        bench.feed(event)
    bench.commit_done(1)
    [end] = bench.written(SessionEndLine)
    assert (end.reason.code, end.merged) == (ReasonCode.LOCKED_OUT, (0, 200))


def test_rate_limit__of_one_site__does_not_throttle_another() -> None:
    limits = RateLimits()
    victim = SessionId("a@lab", 1)
    limits.add(victim, "rack", 1e12)
    limits.add(SessionId("a@evil", 2), "rack", 1.0)
    assert limits.pause_s(victim, 1000, S) == 0


@pytest.mark.parametrize("how", ["revoked", "expired", "replaced", "deleted", "damaged"])
def test_every_end_of_a_ticket__locks_out_that_site_once(tmp_path: Path, how: str) -> None:
    locked_out = []
    file = tmp_path / "sites/lab.json"
    watch = ticket_watch.TicketWatch(tmp_path, lambda tickets: None, lambda event: locked_out.append(event.site))
    for site in ("lab", "other"):
        write_site_ticket(tmp_path, replace(TICKET, site=site))
    watch.load()
    changes = {
        "revoked": {"state": TicketState.REVOKED},
        "expired": {"expires_s": 1.0},
        "replaced": {"digest": "1" * 64},
    }
    write_site_ticket(tmp_path, replace(TICKET, **changes.get(how, {})))
    if how == "deleted":
        file.unlink()
    if how == "damaged":
        file.write_bytes(b'{"site": "\xff')
    watch.load()
    watch.load()
    assert locked_out == ["lab"]


def test_directory_that_cannot_be_read__locks_out_nobody__but_tickets_still_expire(tmp_path, monkeypatch) -> None:
    run = tmp_path / "run"
    locked_out = []
    now_s = time.time()
    run.mkdir()
    write_site_ticket(run, TICKET)
    write_site_ticket(run, replace(TICKET, site="guest", expires_s=now_s + 1000))
    watch = ticket_watch.TicketWatch(run, lambda tickets: None, lambda event: locked_out.append(event.message))
    watch.load()
    run.rename(tmp_path / "away")
    monkeypatch.setattr(ticket_watch, "POLL_S", 0)
    monkeypatch.setattr(time, "time", lambda: now_s + 2000)

    async def follow() -> None:
        failed = asyncio.Event()
        following = asyncio.create_task(watch.follow(DescriptorReserve(0), lambda text: failed.set()))
        await failed.wait()
        following.cancel()

    asyncio.run(follow())
    assert locked_out == ["the ticket of site guest has expired; ask the run's owner for a new one"]


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_lock_out__at_any_moment_of_a_simulated_run__keeps_every_rule(shards: int) -> None:
    """From the upload of version 0, which this site begins, to the final round."""
    learners = [LearnerSpec(name=name, up_bytes_per_s=400_000) for name in ("a@lab", "b", "c")]
    for at_ns in range(30 * MS, 3 * S, 97 * MS):
        world = World(seed=at_ns, learners=learners, expected=1, steps=24, interval=4, fragments=2, shards=shards)
        world.at(at_ns, lambda world=world: world.syncer.feed(SiteLockedOut("lab", "it was revoked")))
        world.run()
        later = [line for line in world.records(SlotLine) if line.now_ns > at_ns + 100 * MS]
        assert "a@lab" not in {each.id.session.name for line in later for each in line.merged}
        assert [sum(end.lost) for end in world.records(SessionEndLine) if "@" not in end.session.name] == [0, 0]


def test_file_with_an_io_error__neither_locks_its_site_out_nor_hides_a_revocation(tmp_path, monkeypatch) -> None:
    evil = replace(TICKET, site="evil", digest="e" * 64)
    for ticket in (TICKET, evil, replace(TICKET, site="far", expires_s=1e18)):
        write_site_ticket(tmp_path, ticket)
    changes = []
    watch = ticket_watch.TicketWatch(tmp_path, changes.append, lambda event: None)
    watch.load()
    revoke_site_ticket(tmp_path, evil)
    for site in ("evil", "lab"):
        (tmp_path / f"sites/{site}.json").unlink()
        (tmp_path / f"sites/{site}.json").symlink_to("/proc/self/mem")
    monkeypatch.setattr(ticket_watch, "POLL_S", 0)
    monkeypatch.setattr(store_errors, "STORE_WAIT_S", 0)
    with pytest.raises(RunError, match=r"sites/evil\.json: Input/output error"):
        asyncio.run(watch.follow(DescriptorReserve(0), print))
    assert [each.state for each in changes[-1]] == [TicketState.REVOKED, TicketState.DAMAGED, TicketState.VALID]
    with pytest.raises(OSError, match="Input/output"):
        read_site_tickets(tmp_path, 0)


def test_file_with_any_byte_damaged__does_not_crash_the_reader(tmp_path: Path) -> None:
    write_site_ticket(tmp_path, TICKET)
    file = tmp_path / "sites/lab.json"
    whole = file.read_bytes()
    for index in range(len(whole)):
        file.write_bytes(whole[:index] + b"\xff" + whole[index + 1 :])
        assert [each.state for each in read_site_tickets(tmp_path, 0)] == [TicketState.DAMAGED]


@pytest.mark.parametrize(("lifetime_h", "warning_h"), [(2, 1), (12, 3), (720, 72)])
def test_expiry__is_a_problem_near_the_end_of_a_ticket_for_training(lifetime_h: int, warning_h: int) -> None:
    ticket = replace(TICKET, issued_s=1e9 - 3600 * lifetime_h, expires_s=1e9)
    warned_s = 1e9 - 3600 * warning_h
    assert ticket_watch.expiry_problem([ticket], warned_s - 1) is None
    assert "site lab expires at 2001-09-09 01:46 UTC" in ticket_watch.expiry_problem([ticket], warned_s).cause
    harmless = [TICKET, replace(ticket, read_only=True), replace(ticket, state=TicketState.REVOKED)]
    assert ticket_watch.expiry_problem(harmless, warned_s) is None
