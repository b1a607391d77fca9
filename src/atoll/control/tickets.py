"""`atoll ticket`: issues the tickets of sites and of local scripts, and replaces the owner's."""

import hmac
import os
import secrets
import socket
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from atoll.common.files.bucket import Location, local_folder
from atoll.errors import RunError
from atoll.protocol.sites import OWNER, site_token
from atoll.protocol.ticket import Ticket
from atoll.protocol.tls import Tls
from atoll.storage.directory.process_registry import LAUNCHER, living_pids
from atoll.storage.directory.run_directory import TAPE_FOLDER, RunDir, owner_of
from atoll.storage.directory.site_tickets import (
    SITES_MAX,
    SiteTicket,
    TicketState,
    digest_of,
    list_sites,
    mark_issued,
    read_site_tickets,
    remove_site,
    revoke_all_tickets,
    revoke_tokens,
    write_site_ticket,
)
from atoll.storage.tape.files import check_schema, is_written
from atoll.syncer.persistence.takeover import ended_term
from atoll.syncer.serving.credentials import (
    Credentials,
    new_certificate,
    new_token,
    present_ticket,
    publish_ticket,
    revoke_key,
    write_ticket,
)

SECRET_BYTES = 20


def check_run(run: Location) -> None:
    """Raise RunError unless `run` is the directory of a run that this version can read."""
    if owner_of(run) is None:
        raise RunError(f"{run} is not the directory of a run; give the one that `atoll run` printed")
    check_schema(run / TAPE_FOLDER)


def tickets_of(run: Location) -> dict[str, SiteTicket]:
    """Return the tickets by site. Raises RunError if `run` is not the directory of a run."""
    check_run(run)
    return {ticket.site: ticket for ticket in read_site_tickets(run, time.time())}


def issue_ticket(run: Location, site: str, *, read_only: bool, expires_s: float) -> Ticket:
    """Store the digest of a new ticket for a site, and return the ticket."""
    run_ticket = present_ticket(run)
    tickets = tickets_of(run)
    if len(tickets.keys() - {site}) >= SITES_MAX:
        raise RunError(f"the run already has {SITES_MAX} sites, its limit; reuse the name of a revoked one")
    replaced = tickets.get(site)
    revoke_tokens(run, site, "" if replaced is None else replaced.digest)  # A late write could bring them back.
    salt = secrets.token_hex(16)
    token = _token_of(site, salt, run_ticket)
    stored = SiteTicket(site, digest_of(token), read_only, expires_s, TicketState.VALID, time.time(), salt)
    mark_issued(run, site, stored.digest)
    write_site_ticket(run, stored)
    return replace(run_ticket, token=token)


def extend_ticket(run: Location, stored: SiteTicket) -> Ticket | None:
    """Store a site's ticket with its new expiry. Return it, unless the owner's was replaced since it was issued."""
    run_ticket = present_ticket(run)
    write_site_ticket(run, stored)
    token = _token_of(stored.site, stored.salt, run_ticket)
    return replace(run_ticket, token=token) if digest_of(token) == stored.digest else None


def _token_of(site: str, salt: str, run_ticket: Ticket) -> str:
    secret = hmac.digest(run_ticket.token.encode(), f"{site}/{salt}".encode(), "sha256")
    return site_token(site, secret[:SECRET_BYTES].hex())


@contextmanager
def local_token(run: Location) -> Iterator[str]:
    """Yield a token for the scripts of one `atoll run`, which is revoked after the block.

    Scripts may log their environment, so they get a ticket of their own. The owner can revoke it like a site's, and can
    replace the run's ticket without ending them.
    """
    place = f"{socket.gethostname()}:{os.path.realpath(local_folder(run))}"
    prefix = f"local-{zlib.crc32(os.fsencode(place)):08x}-"
    for name in list_sites(run).sites:
        if name.startswith(prefix):  # An earlier `atoll run` was killed here.
            remove_site(run, name)
    name = prefix + secrets.token_hex(4)
    token = f"{name}/{secrets.token_hex(SECRET_BYTES)}"
    mark_issued(run, name, digest_of(token))
    write_site_ticket(run, SiteTicket(name, digest_of(token), False, 0.0, TicketState.VALID, time.time()))
    try:
        yield token
    finally:
        with suppress(OSError):  # The next start here revokes it.
            remove_site(run, name)


def replace_owner_ticket(run: Location, *, key: bool) -> None:
    """Give the owner a new token. With `key`, also replace the certificate, and revoke all tickets that trust it."""
    run_ticket = present_ticket(run)
    if run_ticket.certificate and not key:  # The run's shards keep their token, which follows from the key.
        revoke_tokens(run, OWNER, digest_of(run_ticket.token))
        publish_ticket(run, run_ticket)
        return
    secret = "key" if run_ticket.certificate else "token"
    if LAUNCHER in living_pids(run):
        raise RunError(f"this run's `atoll run` uses its {secret}; first end it with Ctrl-C")
    last_term = None if is_written(run / TAPE_FOLDER) else ended_term(run)
    if last_term is None:
        raise RunError(f"the run's syncer and shards use its {secret}; first pause the run: atoll pause {run}")
    with RunDir(run, run_ticket.run_id).holding_term(last_term):  # Waiting syncers then load the new ticket.
        revoke_tokens(run, OWNER, digest_of(run_ticket.token))
        if key:
            revoke_all_tickets(run)
        tls = Tls()
        if run_ticket.certificate:
            revoke_key(run, run_ticket)
            tls = new_certificate()
        write_ticket(run, run_ticket.run_id, run_ticket.address, Credentials(new_token(), tls))
