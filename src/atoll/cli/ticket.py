"""`atoll ticket`."""

import os
import re
import stat
import sys
import time
from dataclasses import dataclass, replace

import click

from atoll.cli.arguments import command
from atoll.common.files.bucket import Location
from atoll.common.limits import SITE_PATTERN, SITE_RULE
from atoll.common.options import argument, option
from atoll.common.stdio import warn
from atoll.common.units import interval_s
from atoll.control.tickets import check_run, extend_ticket, issue_ticket, replace_owner_ticket, tickets_of
from atoll.errors import ConfigError, RunError
from atoll.protocol.sites import OWNER, is_owners_ticket
from atoll.protocol.ticket import JOIN, TICKET_FILE, is_over
from atoll.storage.directory.site_tickets import (
    SiteTicket,
    TicketState,
    issued_digests,
    list_sites,
    owner_ticket,
    read_site_file,
    revoke_site_ticket,
    revoke_tokens,
)


@dataclass(frozen=True, kw_only=True)
class List:
    """Show all sites and the state of their tickets."""

    run: Location = argument("Directory or bucket of the run.")


@dataclass(frozen=True, kw_only=True)
class OneSite(List):
    """Arguments of the commands for one site."""

    site: str = argument("Name of the site, such as berlin.")


@dataclass(frozen=True, kw_only=True)
class Revoke(OneSite):
    """Lock a site out within seconds, and drop its unmerged work. The other sites keep training."""

    key: bool = option(
        "With the site `owner`: also replace the syncer's key. Every site then needs a new ticket.", False
    )


@dataclass(frozen=True, kw_only=True)
class Add(OneSite):
    """Create a ticket for a site, and print it. It works at once.

    All machines of the site may use it. Their learners appear as NAME@SITE. If the site has a valid ticket,
    --expires extends it, and its jobs keep running.
    """

    expires: str | None = option("Lifetime from now, such as 12h or 7d. Default: until it is revoked.")
    read_only: bool = option("Allow `atoll status`, `eval`, `export` and `doctor`, but no training.", False)


@command(Add)
def add(options: Add) -> int:
    """Print only the ticket to stdout, so that scripts can capture it."""
    run = options.run
    site = options.site
    tickets = tickets_of(options.run)
    if not re.fullmatch(SITE_PATTERN, site) or is_owners_ticket(site):
        raise ConfigError(f"site={site[:40]!r} must be {SITE_RULE}, and neither {OWNER!r} nor a local ticket's name")
    expires_s = 0.0 if options.expires is None else time.time() + interval_s("expires", options.expires)
    _make_output_private()
    if site in tickets and tickets[site].state == TicketState.VALID:
        _extend(options, tickets[site], expires_s)
        return 0
    if site in tickets:
        _warn_if_token_is_unknown(run, tickets[site])
    ticket = issue_ticket(run, site, read_only=options.read_only, expires_s=expires_s)
    print(
        f"send this ticket to {site} privately; on each machine there, set {JOIN} to it or to its file",
        file=sys.stderr,
        flush=True,
    )
    print(ticket)
    return 0


def _make_output_private() -> None:
    """If stdout is a file, let only its owner read it. The shell has created it with the usual permissions."""
    try:
        mode = os.fstat(sys.stdout.fileno()).st_mode
    except OSError:
        return  # The caller captures the output in memory.
    if stat.S_ISREG(mode) and mode & (stat.S_IRWXG | stat.S_IRWXO):
        try:
            os.fchmod(sys.stdout.fileno(), mode & stat.S_IRWXU)
        except OSError as error:
            raise RunError(f"the output file cannot be made private ({error.strerror}); use one of your own") from error


def _extend(options: Add, ticket: SiteTicket, expires_s: float) -> None:
    """Change when a valid ticket expires. Its token stays, because all nodes of a running job must have the same."""
    site = ticket.site
    how_to_replace = f"to replace it, first run: atoll ticket revoke {options.run} {site}"
    if options.read_only and not ticket.read_only:
        raise RunError(f"site {site} already has a ticket that allows training; {how_to_replace}")
    if options.expires is None:
        raise RunError(f"site {site} already has a ticket; to extend it, add --expires; {how_to_replace}")
    extended = replace(ticket, expires_s=expires_s, issued_s=time.time())
    join_ticket = extend_ticket(options.run, extended)
    print(f"site {site} keeps its ticket, which now expires at {extended.expiry_text}", file=sys.stderr, flush=True)
    if join_ticket is not None:
        print(join_ticket)


@command(List)
def show(options: List) -> int:
    """Print one line per site."""
    has_ended = is_over(options.run)
    rows = [("site", "access", "state", "expires")]
    for ticket in (owner_ticket(digest=""), *tickets_of(options.run).values()):
        state = "run over" if has_ended and ticket.state == TicketState.VALID else ticket.state
        rows.append((ticket.site, _access_of(ticket), state, ticket.expiry_text))
    width = max(len(row[0]) for row in rows)
    for site, access, state, expires in rows:
        print(f"{site:<{width}}  {access:<6}  {state:<8}  {expires}")
    return 0


def _access_of(ticket: SiteTicket) -> str:
    if ticket.site == OWNER:
        return "full"
    return "read" if ticket.read_only else "train"


@command(Revoke)
def revoke(options: Revoke) -> int:
    """Mark a site's ticket as revoked, or replace the owner's."""
    run = options.run
    site = options.site
    check_run(run)  # It reads no other site's ticket, so an unreadable one cannot delay this revocation.
    if site == OWNER:
        _revoke_owner(run, key=options.key)
        return 0
    if options.key:
        raise ConfigError(f"--key is for the whole run, not for site {site[:40]!r}; use it with the site {OWNER}")
    ticket = read_site_file(run, site)
    if ticket is not None:
        revoke_site_ticket(run, ticket)
        _warn_if_token_is_unknown(run, ticket)
    elif site in list_sites(run).issued:  # Its file may come back.
        revoke_tokens(run, site)
    else:
        raise ConfigError(f"site={site[:40]!r} has no ticket; `atoll ticket list {run}` shows the sites")
    print(f"the ticket of site {site} is revoked")
    return 0


def _warn_if_token_is_unknown(run: Location, ticket: SiteTicket) -> None:
    if not ticket.digest and not issued_digests(run, ticket.site):
        warn(
            f"the file of site {ticket.site} was damaged, so a restored copy would be valid; to rule that out, delete "
            "your copies of it"
        )


def _revoke_owner(run: Location, *, key: bool) -> None:
    ended_tickets = tickets_of(run) if key else {}
    replace_owner_ticket(run, key=key)
    print(f"the owner's new ticket is in {run / TICKET_FILE}; with ATOLL_CREDENTIALS, change that too")
    for site, ticket in ended_tickets.items():
        if ticket.state != TicketState.REVOKED and not is_owners_ticket(site):
            print(f"site {site} needs a new ticket: atoll ticket add {run} {site}")


main = click.Group("ticket", [add, show, revoke], help="Add, extend, list or revoke the join tickets of other sites.")
