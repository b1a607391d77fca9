"""Neither an I/O error nor a late write brings a revoked token back, and no error ends a site's ticket (R35)."""

import asyncio
import errno
import os
import random
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import combinations
from unittest.mock import AsyncMock, Mock, patch

import grpc
import pytest
from obstore.store import MemoryStore

from atoll.cli.main import main
from atoll.common.files import bucket_client
from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import BucketPath, Location
from atoll.control.tickets import issue_ticket, local_token, replace_owner_ticket, tickets_of
from atoll.errors import ConfigError
from atoll.protocol import channel
from atoll.protocol.sites import OWNER, site_of_token, site_token
from atoll.protocol.ticket import TICKET_FILE, ticket_in
from atoll.storage.directory import site_tickets
from atoll.storage.directory.run_directory import KEY_FILE, open_rundir
from atoll.storage.directory.site_tickets import SiteTicket, TicketState, digest_of, mark_revoked
from atoll.syncer.serving.access import AccessControl
from atoll.syncer.serving.credentials import Credentials, credentials_of, store_ticket, write_ticket
from atoll.syncer.serving.ticket_watch import LOOKUPS_MAX, TicketWatch

TOKEN = "the-owners-own-token-of-some-length"
BERLIN_TOKEN = site_token("berlin", "secret")
BERLIN = SiteTicket("berlin", digest_of(BERLIN_TOKEN), read_only=False, expires_s=2e9, state=TicketState.VALID)
ADMITTED = grpc.StatusCode.OK


@contextmanager
def failing(name):
    """Let every `stat` of a path with this part fail, as on a disk or an NFS mount with errors."""
    stat = os.stat

    def broken(path, **options):
        if name in str(path).split("/"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, **options)

    with patch("os.stat", broken):
        yield


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A run whose ticket has the revoked token of ATOLL_CREDENTIALS."""
    (tmp_path / "token").write_text(TOKEN)
    monkeypatch.setenv("ATOLL_CREDENTIALS", str(tmp_path))
    path = tmp_path / "run"
    path.mkdir()
    write_ticket(path, "first", "127.0.0.1:7700", credentials_of(path))
    mark_revoked(path, digest_of(TOKEN))
    return path


def test_an_error__does_not_hide_a_revocation(run) -> None:
    with failing("sites"), pytest.raises(OSError, match="Input/output"):
        credentials_of(run)


@pytest.mark.parametrize("has_ticket", [True, False], ids=["revoking was interrupted", "the run was reopened"])
def test_a_revoked_token__is_replaced__if_the_ticket_has_no_other(run, has_ticket) -> None:
    if not has_ticket:
        (run / TICKET_FILE).unlink()
    assert credentials_of(run).token not in ("", TOKEN)


def test_an_error__does_not_replace_the_runs_certificate(tmp_path) -> None:
    write_ticket(tmp_path, "first", "127.0.0.1:7700", credentials_of(tmp_path))
    [key] = (path.name for path in tmp_path.iterdir() if "key" in path.name)
    with failing(key), pytest.raises(OSError, match="Input/output"):
        credentials_of(tmp_path)


def test_an_error__does_not_end_a_sites_ticket(tmp_path) -> None:
    site_tickets.write_site_ticket(tmp_path, BERLIN)
    gate = Gate(tmp_path, credentials_of(tmp_path))
    with failing("sites"):
        assert gate.answer(BERLIN_TOKEN) is ADMITTED
        for _ in range(2 * LOOKUPS_MAX):
            assert gate.answer(site_token("paris", "new")) is grpc.StatusCode.UNAVAILABLE
    unlistable = patch("os.scandir", side_effect=OSError(errno.EIO, os.strerror(errno.EIO)))
    with unlistable, pytest.raises(OSError, match="Input/output"):
        site_tickets.read_site_tickets(tmp_path, 0)


class Gate:
    """The check of tickets in a syncer that starts now."""

    def __init__(self, run: Location, credentials: Credentials) -> None:
        identity = credentials.identity()
        self._watch = TicketWatch(run, lambda tickets: self._access.update(tickets), Mock(), identity.owner_digest)
        self._access = AccessControl(identity.internal_digest, Mock(), Mock(), self._watch.look_up)
        self._watch.load()

    def poll(self) -> None:
        self._watch.load()

    def admits(self, token: str) -> bool:
        return self.answer(token) is ADMITTED

    def answer(self, token: str, method: str = "Session") -> grpc.StatusCode:
        """Return the status of a call with this token."""
        context = Mock(abort=AsyncMock())
        details = Mock(invocation_metadata=channel.credentials_of(token), method=f"/atoll.Control/{method}")

        async def call() -> None:
            handler = await self._access.intercept_service(AsyncMock(return_value=AsyncMock()), details)
            await handler.stream_stream(None, context)

        asyncio.run(call())
        return context.abort.call_args.args[0] if context.abort.called else ADMITTED


@pytest.fixture(params=["directory", "bucket"])
def store(request, tmp_path, monkeypatch) -> Location:
    """A run with a ticket."""
    objects = MemoryStore()
    monkeypatch.setattr(bucket_client, "client_of", lambda *_: objects)
    monkeypatch.setattr("atoll.control.tickets.is_written", lambda _: False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    path = tmp_path / "run" if request.param == "directory" else BucketPath("s3", "bucket", "run")
    open_rundir(path, "first")
    start_syncer(path)
    return path


def start_syncer(run: Location) -> Gate:
    credentials = credentials_of(run)
    write_ticket(run, "first", "127.0.0.1:7700", credentials)
    return Gate(run, credentials)


def late_writes(run: Location) -> list[dict[Location, bytes]]:
    """Return each present file with a secret, and all together, as writes that are still on their way."""
    paths = [run / TICKET_FILE, run / KEY_FILE, run / "sites/berlin.json"]
    files = [(path, path.read_bytes()) for path in paths]
    return [dict(chosen) for count in (1, 3) for chosen in combinations(files, count)]


@pytest.mark.parametrize("what", ["berlin", "owner", "owner --key"])
def test_a_revocation__survives_every_late_write(store: Location, what: str) -> None:
    berlin = issue_ticket(store, "berlin", read_only=False, expires_s=0.0).token
    old = credentials_of(store)
    revoked = {"berlin": [berlin], "owner": [old.token], "owner --key": [berlin, old.token, old.internal_token]}[what]
    cases = late_writes(store)
    assert main(["ticket", "revoke", str(store), *what.split()]) == 0
    running = start_syncer(store)
    [*_, revoked_state] = late_writes(store)
    for writes in cases:
        for path, data in (revoked_state | writes).items():
            write_atomic(path, data)
        running.poll()
        for gate in (running, start_syncer(store)):
            assert ADMITTED not in map(gate.answer, revoked), list(writes)
        assert start_syncer(store).answer(ticket_in(store).token) is ADMITTED
        assert (credentials_of(store).tls == old.tls) == (what != "owner --key")
        assert (tickets_of(store)["berlin"].state == TicketState.REVOKED) == (berlin in revoked)


class RandomOwner:
    """Uses `atoll ticket` at random, while files get damaged, earlier writes arrive, and the syncer restarts."""

    def __init__(self, run: Location, seed: int) -> None:
        self._run = run
        self._random = random.Random(seed)
        self._writes: dict[tuple[Location, bytes], None] = {}
        self._issued: dict[str, set[str]] = {OWNER: set(), "berlin": set()}
        self.revoked: set[str] = set()
        self.restart_syncer()
        self.add_site()

    def act(self) -> str:
        for path in (self._run / TICKET_FILE, self._run / KEY_FILE, self._run / "sites/berlin.json"):
            with suppress(FileNotFoundError):
                self._writes[path, path.read_bytes()] = None
        commands = self.add_site, self.revoke_site, self.revoke_owner, self.revoke_key, self.restart_syncer
        action = self._random.choice([*commands, self.damage_file, self.lose_file, *[self.write_late] * 4])
        action()
        self.gate.poll()
        return action.__name__

    def add_site(self) -> None:
        self._issued["berlin"].add(issue_ticket(self._run, "berlin", read_only=False, expires_s=0.0).token)

    def revoke_site(self) -> None:
        self._revoke("berlin")

    def revoke_owner(self) -> None:
        self._revoke(OWNER)
        self._issued[OWNER].add(ticket_in(self._run).token)

    def revoke_key(self) -> None:
        self._revoke(OWNER, "--key")
        self.revoked |= self._issued["berlin"]
        self._issued[OWNER].add(ticket_in(self._run).token)
        self.restart_syncer()

    def restart_syncer(self) -> None:
        self.gate = start_syncer(self._run)
        self._issued[OWNER].add(ticket_in(self._run).token)
        assert self.gate.answer(ticket_in(self._run).token) is ADMITTED

    def damage_file(self) -> None:
        write_atomic(self._run / "sites/berlin.json", b"damaged")

    def lose_file(self) -> None:
        (self._run / "sites/berlin.json").unlink(missing_ok=True)

    def write_late(self) -> None:
        write_atomic(*self._random.choice(list(self._writes)))

    def _revoke(self, site: str, *options: str) -> None:
        assert main(["ticket", "revoke", str(self._run), site, *options]) == 0
        self.revoked |= self._issued[site]


@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 12), marks=pytest.mark.slow)], ids=["one", "many"])
def test_in_any_history__a_revocation_ends_all_earlier_tickets_of_its_site(store: Location, seeds: range) -> None:
    for seed in seeds:
        run = store / str(seed)
        open_rundir(run, "first")
        owner = RandomOwner(run, seed)
        history = []
        for _ in range(30):
            history.append(owner.act())
            assert not any(map(owner.gate.admits, owner.revoked)), f"seed {seed}: {history}"


def test_the_owners_new_token__outlasts_a_late_write__and_is_the_next_to_be_revoked(store: Location) -> None:
    first = ticket_in(store)
    running = start_syncer(store)
    replace_owner_ticket(store, key=False)
    second = ticket_in(store)
    store_ticket(store, str(first))
    assert running.answer(second.token) is ADMITTED
    assert credentials_of(store).token == second.token
    replace_owner_ticket(store, key=False)
    running.poll()
    answers = [running.answer(ticket.token) for ticket in (first, second, ticket_in(store))]
    assert answers == [grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNAUTHENTICATED, ADMITTED]


def test_a_syncer__whose_token_is_revoked_as_it_starts__publishes_the_new_one(store: Location, monkeypatch) -> None:
    old = credentials_of(store)

    def write_slowly(run: Location, line: str) -> None:
        monkeypatch.setattr("atoll.syncer.serving.credentials.store_ticket", store_ticket)
        replace_owner_ticket(run, key=False)
        store_ticket(run, line)

    monkeypatch.setattr("atoll.syncer.serving.credentials.store_ticket", write_slowly)
    published = write_ticket(store, "first", "127.0.0.1:7700", old)
    assert published == ticket_in(store)
    gate = Gate(store, old)
    assert [gate.answer(old.token), gate.answer(published.token)] == [grpc.StatusCode.UNAUTHENTICATED, ADMITTED]


def test_a_revoked_key__does_not_return_from_the_users_credentials(store: Location, monkeypatch) -> None:
    old = credentials_of(store)
    replace_owner_ticket(store, key=True)
    monkeypatch.setenv("ATOLL_CREDENTIALS", "mine")
    monkeypatch.setattr("atoll.syncer.serving.credentials.environment_credentials", lambda: old)
    with pytest.raises(ConfigError, match="has a key that was revoked"):
        credentials_of(store)


def test_the_token_of_local_scripts__outlasts_the_owners__and_ends_with_its_launcher(store: Location) -> None:
    gate = start_syncer(store)
    with local_token(store) as token:
        replace_owner_ticket(store, key=False)
        gate.poll()
        assert [gate.answer(token), gate.answer(token, "Shard")] == [ADMITTED, grpc.StatusCode.PERMISSION_DENIED]
        assert site_of_token(token) == OWNER
    gate.poll()
    assert gate.answer(token) is not ADMITTED
    assert tickets_of(store) == {}


@pytest.mark.parametrize("by", ["the owner", "the next launcher"])
def test_the_token_of_a_killed_launcher__is_revoked_without_a_new_key(store: Location, by: str) -> None:
    with local_token(store) as token:
        [stored] = tickets_of(store).values()
        if by == "the owner":
            assert main(["ticket", "revoke", str(store), stored.site]) == 0
        else:
            with local_token(store):
                pass
        site_tickets.write_site_ticket(store, stored)
        assert start_syncer(store).answer(token) is grpc.StatusCode.PERMISSION_DENIED


def test_the_token_of_local_scripts__ends_even_if_its_file_is_damaged(store: Location) -> None:
    with local_token(store) as token:
        [stored] = tickets_of(store).values()
        write_atomic(site_tickets.site_file(store, stored.site), b"damaged")
    assert not site_tickets.issued_digests(store, stored.site)
    site_tickets.write_site_ticket(store, stored)
    assert start_syncer(store).answer(token) is grpc.StatusCode.PERMISSION_DENIED


def test_the_digest_of_the_owners_token__is_hidden_from_other_users(run) -> None:
    assert (run / "sites/owner.issued").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("command", ["add", "revoke"])
def test_a_damaged_ticket_of_version_0_12__cannot_be_revoked__and_gets_a_warning(store, command: str, capsys) -> None:
    write_atomic(site_tickets.site_file(store, "berlin"), b"damaged")
    assert main(["ticket", command, str(store), "berlin"]) == 0
    assert "a restored copy would be valid" in capsys.readouterr().err


def test_a_ticket_that_version_0_12_has_revoked__stays_revoked__also_after_its_replacement(tmp_path) -> None:
    open_rundir(tmp_path, "first")
    site_tickets.write_site_ticket(tmp_path, replace(BERLIN, state=TicketState.REVOKED))
    assert start_syncer(tmp_path).answer(BERLIN_TOKEN) is grpc.StatusCode.PERMISSION_DENIED
    issue_ticket(tmp_path, "berlin", read_only=False, expires_s=0.0)
    site_tickets.write_site_ticket(tmp_path, BERLIN)
    assert start_syncer(tmp_path).answer(BERLIN_TOKEN) is grpc.StatusCode.PERMISSION_DENIED
