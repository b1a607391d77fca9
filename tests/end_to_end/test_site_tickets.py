"""`atoll ticket` beside real processes (R35)."""

from __future__ import annotations

import itertools
import json
import queue
import signal
import time
from pathlib import Path

import grpc
import pytest

from atoll.cli.main import main
from atoll.errors import JoinError
from atoll.monitor.remote.remote_model import NetworkReader
from atoll.network.endpoint import Endpoint
from atoll.protocol import codec
from atoll.protocol.bulk_messages import OpenTransfer
from atoll.protocol.channel import BULK_OPTIONS
from atoll.protocol.messages import Hello, SessionId
from atoll.protocol.ticket import OVER, access_to
from atoll.protocol.versions import PROTOCOL_VERSION
from atoll.storage.directory.run_directory import open_rundir
from atoll.storage.directory.site_tickets import read_site_tickets
from atoll.storage.tape.files import is_written
from atoll.syncer.serving.credentials import Credentials, credentials_of, store_ticket, write_ticket
from atoll.testing.ports import free_port
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges, pulled, sessions
from tests.support.real_runs import first_answer

DENIED = grpc.StatusCode.PERMISSION_DENIED


@pytest.fixture
def ticket(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    """ticket(ACTION, WORDS): the output of `atoll ticket`, or its error."""

    def command(action: str, *words: str, status: int = 0) -> str:
        assert main(["ticket", action, str(tmp_path / "run"), *words]) == status
        out, error = capsys.readouterr()
        assert not status or error.count("\n") == 1
        return (error if status else out).strip()

    return command


def shards_of(ticket: str) -> list[Endpoint]:
    reader = NetworkReader(ticket)
    return reader.shards_of(reader.observe())


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.slow
def test_sites__during_a_run(start, start_atoll, ticket, tmp_path: Path, shards: int) -> None:
    """With one shard, everything travels inside WebSocket."""
    run = tmp_path / "run"
    port = free_port()
    address = f"http://127.0.0.1:{port + 1}/x" if shards == 1 else "127.0.0.1"
    options = ("--listen", f"127.0.0.1:{port}", "--address", address, "--set", f"shards={shards}", "--quiet")
    syncer = start_atoll("syncer", "--run", "run", "--steps", "1000000", *FAST, *options)
    wait_for((run / "listening.json").exists, "the syncer", of=syncer)
    good = ticket("add", "good")
    evil = ticket("add", "evil")
    guest = ticket("add", "guest", "--read-only")
    assert NetworkReader(guest).observe().run_id, "a new ticket works at once"
    stays, goes = (start("learner", {"ATOLL_JOIN": each}, address=None, name="a") for each in (good, evil))
    victim = SessionId("a@good", stays.expect("joined")["generation"])
    own = SessionId("a@evil", goes.expect("joined")["generation"])
    run_id = access_to(good).run_id
    wait_for(lambda: any(len(line.merged) == 2 for line in merges(run)), "a merge of both sites")

    assert pulled(NetworkReader(guest))[0].versions
    assert first_answer(Endpoint(access_to(guest)), "Control/Session", b"") is DENIED
    assert first_answer(Endpoint(access_to(evil)), "Control/Shard", b"") in (DENIED, grpc.StatusCode.UNIMPLEMENTED)
    for name in ("a@good", "a"):
        hello = codec.seal([Hello(PROTOCOL_VERSION, "", name, victim.generation, "", ())])
        assert b"does not belong to site evil" in first_answer(Endpoint(access_to(evil)), "Control/Session", hello)
    held = []
    silence = queue.Queue()
    endpoint = Endpoint(access_to(evil))
    channel = endpoint.blocking_channel(BULK_OPTIONS)
    no_request = channel.stream_stream("/atoll.Control/Observe")(iter(silence.get, None), metadata=endpoint.metadata)
    held.append((channel, no_request))
    for shard in shards_of(evil):
        assert first_answer(shard, "Bulk/Transfer", codec.encode(OpenTransfer(run_id, victim))) is DENIED
        requests = itertools.chain([codec.encode(OpenTransfer(run_id, own))], iter(silence.get, None))
        channel = shard.blocking_channel(BULK_OPTIONS)
        held.append((channel, channel.stream_stream("/atoll.Bulk/Transfer")(requests, metadata=shard.metadata)))
        next(held[-1][1])

    ticket("revoke", "evil")
    assert "the ticket of site evil was revoked" in goes.expect("failed")["text"]
    for channel, call in held:
        assert call.code() is DENIED, "a client that ignores the refusal is cut off too"
        silence.put(None)
        channel.close()
    before = len(merges(run))
    wait_for(lambda: len(merges(run)) > before + 3, "merges without that site")
    assert (sessions(run, "a@good"), "offline" in stays.errors) == (1, False)
    assert "first pause the run" in ticket("revoke", "owner", "--key", status=2)
    files = [*filter(Path.is_file, run.glob("sites/**/*")), *run.glob("tape/*")]
    assert not any(access_to(good).token.encode() in file.read_bytes() for file in files)


@pytest.mark.slow
def test_tickets__survive_kill_9__and_expire(start_python, start_atoll, ticket, tmp_path: Path) -> None:
    run = tmp_path / "run"
    listen = ("--listen", f"127.0.0.1:{(port := free_port())}", "--quiet")
    address = ("--address", f"http://127.0.0.1:{port + 1}")
    syncer = start_atoll("syncer", "--run", "run", "--steps", "1000000", *FAST, *listen, *address)
    wait_for((run / "listening.json").exists, "the syncer", of=syncer)
    owner = (run / "ticket").read_text()
    script = (str(SCRIPT), "--step-s", "0.05")
    stays, goes = (start_python(*script, ATOLL_JOIN=ticket("add", site), ATOLL_NAME="a") for site in ("good", "evil"))
    wait_for(lambda: any(len(line.merged) == 2 for line in merges(run)), "a merge of both sites")
    syncer.send_signal(signal.SIGKILL)
    syncer.wait()
    ticket("revoke", "evil")
    wait_for(lambda: not is_written(run / "tape"), "the syncer to count as ended")
    ticket("revoke", "owner")
    before = len(merges(run))
    start_atoll("syncer", "--run", "run", "--quiet")
    assert "was revoked" in goes.communicate(timeout=120)[0]
    wait_for(lambda: len(merges(run)) > before + 3, "merges after the restart")
    assert {each.id.session.name for line in merges(run)[before:] for each in line.merged} == {"a@good"}
    with pytest.raises(JoinError, match="ticket: the token is missing or wrong"):
        NetworkReader(owner).observe()
    brief = ticket("add", "evil", "--expires", "20s")
    for _ in ("while it trains", "before it joins"):
        out = start_atoll("run", "--run", "far", *script, ATOLL_JOIN=brief).communicate(timeout=120)[0]
        assert "the ticket of site evil has expired" in out
        assert "restarting it" not in out
    assert stays.poll() is None


def test_expiry__is_announced__and_an_extension_keeps_the_job(start, start_atoll, ticket, tmp_path, capsys) -> None:
    def is_announced() -> bool:
        main(["status", str(run)])
        return "ticket of site lab expires" in " ".join(capsys.readouterr().out.split())

    run = tmp_path / "run"
    syncer = start_atoll("syncer", "--run", "run", "--steps", "1000000", *FAST, "--listen", "127.0.0.1:0")
    wait_for((run / "listening.json").exists, "the syncer", of=syncer)
    issued = ticket("add", "lab", "--expires", "30m")
    site = start("learner", {"ATOLL_JOIN": issued}, address=None, name="a")
    wait_for(lambda: "expires at" in site.errors and is_announced(), "the announcement")
    assert any("expires at" in line for line in syncer.stdout)
    assert ticket("add", "lab", "--expires", "7d") == issued
    wait_for(lambda: not is_announced(), "the end of the problem")
    merged = len(merges(run))
    wait_for(lambda: len(merges(run)) > merged + 2, "more merges")
    assert sessions(run, "a@lab") == 1


def test_a_ticket_of_version_0_9__is_extended__and_keeps_its_access(ticket, tmp_path: Path) -> None:
    run = tmp_path / "run"
    open_rundir(run, "r")
    write_ticket(run, "r", "127.0.0.1:1", Credentials("secret"))
    ticket("add", "lab")
    assert "allows training" in ticket("add", "lab", "--read-only", "--expires", "7d", status=2)
    stored = {"site": "lab", "digest": "0" * 64, "read_only": True, "expires_s": time.time() + 3600, "state": "valid"}
    (run / "sites/lab.json").write_text(json.dumps(stored))
    assert ticket("add", "lab", "--expires", "7d") == ""
    [extended] = read_site_tickets(run, time.time() + 86_400)
    assert (extended.digest, extended.read_only, extended.state) == ("0" * 64, True, "valid")


def test_command__lists_sites__and_refuses_bad_input(ticket, tmp_path: Path) -> None:
    run = tmp_path / "run"
    assert "is not the directory of a run" in ticket("list", status=2)
    open_rundir(run, "r")
    write_ticket(run, "r", "127.0.0.1:1", Credentials("secret"))
    for site in ("../x", "a@b", "owner", "", "x" * 33, "Lab", ".hidden"):
        assert "must be 1 to 32" in ticket("add", site, status=2)
    for lifetime in ("7", "soon", "0s", "1e99d"):
        assert "expires=" in ticket("add", "lab", "--expires", lifetime, status=2)
    first = ticket("add", "lab", "--read-only")
    assert "secret" not in access_to(first).token
    assert "already has a ticket" in ticket("add", "lab", status=2)
    assert "has no ticket" in ticket("revoke", "lba", status=2)
    assert first[:20] not in ticket("revoke", first, status=2)
    assert "No such command 'remove'" in ticket("remove", status=2)
    ticket("revoke", "lab")
    assert ticket("list").splitlines()[-1].split() == ["lab", "read", "revoked", "never"]
    assert ticket("add", "lab") != first
    assert ticket("list").count("valid") == 2
    store_ticket(run, OVER)
    assert ticket("list").count("run over") == 2


def test_new_key__replaces_the_certificate__and_revokes_all_sites(ticket, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("atoll.control.tickets.is_written", lambda _: False)
    open_rundir(run := tmp_path / "run", "r")
    write_ticket(run, "r", "example.org:7700", old := credentials_of(run))
    ticket("add", "lab")
    assert "for the whole run" in ticket("revoke", "lab", "--key", status=2)
    ticket("add", "banned")
    ticket("revoke", "banned")
    advice = ticket("revoke", "owner", "--key")
    assert "site lab needs a new ticket" in advice
    assert "banned" not in advice
    new = credentials_of(run)
    assert not {new.token, new.tls.key, new.tls.certificate} & {old.token, old.tls.key, old.tls.certificate}
    assert access_to(ticket("add", "lab")).tls.certificate == new.tls.certificate


@pytest.mark.parametrize("shards", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_owners_ticket__is_revoked_during_training(start, start_atoll, ticket, tmp_path: Path, shards: int) -> None:
    run = tmp_path / "run"
    options = ("--listen", f"127.0.0.1:{free_port()}", "--set", f"shards={shards}", "--quiet")
    launcher = start_atoll(
        "run", "--run", "run", "--steps", "1000000", *FAST, *options, str(SCRIPT), "--step-s", "0.05"
    )
    wait_for(lambda: (run / "tape").exists() and merges(run), "a merge", of=launcher)
    copied = (run / "ticket").read_text()
    far = start_atoll("run", "--run", "far", str(SCRIPT), "--step-s", "0.05", ATOLL_JOIN=copied, ATOLL_NAME="far")
    wait_for(lambda: any(len(line.merged) == 2 for line in merges(run)), "a merge of both sites", of=far)

    ticket("revoke", "owner")
    assert pulled(NetworkReader(str(run)))[0].versions, "the new ticket works at once"
    assert "the ticket of site owner is unknown or was replaced" in far.communicate(timeout=120)[0]
    with pytest.raises(JoinError, match="the token is missing or wrong"):
        NetworkReader(copied.strip()).observe()
    before = len(merges(run))
    wait_for(lambda: len(merges(run)) > before + 3, "merges of the run's own learner", of=launcher)
    assert sessions(run, "l1") == 1
