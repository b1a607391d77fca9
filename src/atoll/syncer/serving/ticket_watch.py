"""Follows the tickets in the run's directory, so that `atoll ticket` takes effect during a run."""

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from atoll.common.files.bucket import Location
from atoll.common.files.store_errors import StoreRetry, is_store_away
from atoll.errors import AtollError
from atoll.protocol.problems import Problem, ProblemKind
from atoll.protocol.sites import OWNER, is_owners_ticket
from atoll.storage.directory.site_tickets import (
    SiteTicket,
    TicketState,
    digest_of,
    is_revoked,
    list_sites,
    owner_ticket,
    read_site_file,
    read_site_ticket,
)
from atoll.syncer.machine.events import SiteLockedOut
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.serving.access import invalid_text
from atoll.syncer.serving.credentials import present_ticket

POLL_S = 1.0
BUCKET_POLL_S = 5.0
LOOKUPS_MAX = 16
"""Number of files that unknown tokens can make the syncer read between two polls."""
WARNING_SHARE = 0.25
"""An expiry is announced during this last share of the ticket's lifetime, within the two limits below."""
WARNING_MIN_S = 3600.0
WARNING_MAX_S = 3 * 86_400.0
NAMED_SITES_MAX = 3


def expiry_problem(tickets: Iterable[SiteTicket], now_s: float) -> Problem | None:
    """Describe the tickets for training that expire soon after this Unix time, if there are any."""
    expiring = [ticket for ticket in tickets if _expires_soon(ticket, now_s)]
    if not expiring:
        return None
    first, *others = sorted(expiring, key=lambda ticket: ticket.expires_s)
    cause = f"the ticket of site {first.site} expires at {first.expiry_text}"
    if others:
        names = ", ".join(ticket.site for ticket in others[:NAMED_SITES_MAX])
        cause += f", and {len(others)} more soon after ({names})"
    remedy = f"the run's owner can extend it with `atoll ticket add RUN {first.site} --expires 7d`"
    return Problem(cause, remedy, kind=ProblemKind.TICKET)


def _expires_soon(ticket: SiteTicket, now_s: float) -> bool:
    if ticket.state != TicketState.VALID or ticket.read_only:
        return False
    lifetime_s = ticket.expires_s - ticket.issued_s
    warning_s = min(max(WARNING_SHARE * lifetime_s, WARNING_MIN_S), WARNING_MAX_S)
    return now_s < ticket.expires_s <= now_s + warning_s


class _Poll(NamedTuple):
    """The tickets after one look at the store."""

    tickets: dict[str, SiteTicket]
    errors: dict[str, OSError]
    """The errors by ticket. Such a ticket stays as it was last read, unless it has been revoked or has expired."""


class TicketWatch:
    """Calls `on_locked_out` for each ticket that has ended, then `on_change(tickets)`.

    With `owner_digest`, the tickets include the owner's. It has that digest until that is revoked.
    """

    def __init__(
        self,
        run_dir: Location,
        on_change: Callable[[tuple[SiteTicket, ...]], None],
        on_locked_out: Callable[[SiteLockedOut], None],
        owner_digest: str | None = None,
    ) -> None:
        self._first_tickets = {} if owner_digest is None else {OWNER: owner_ticket(owner_digest)}
        """A syncer that starts has not written its ticket file yet."""
        self._run_dir = run_dir
        self._on_change = on_change
        self._on_locked_out = on_locked_out
        self._tickets: dict[str, SiteTicket] = {}
        self._lookups = 0
        self._has_failed = False
        """Whether a read has failed, in the last poll or since."""

    def load(self) -> None:
        """Read the tickets before the first call arrives. Raises OSError."""
        poll = self._read_all(self._tickets or self._first_tickets)
        for error in poll.errors.values():
            raise error
        self._apply(poll.tickets)

    async def follow(self, reserve: DescriptorReserve, show: Callable[[str], None]) -> None:
        """Poll forever. Raises RunError if a file stays unreadable, because it may hold a revocation."""
        retry = StoreRetry(show)
        # A site must not prevent its revocation by using up all descriptors.
        read_all = reserve.lent()(self._read_all)
        while True:
            await asyncio.sleep(POLL_S if isinstance(self._run_dir, Path) else BUCKET_POLL_S)
            known = self._tickets
            self._lookups = 0
            poll = await asyncio.to_thread(read_all, known)
            self._has_failed = bool(poll.errors)
            if self._tickets is known:  # If not, a lookup has read something newer meanwhile.
                self._apply(poll.tickets)
            if poll.errors:
                first_error, *_ = poll.errors.values()
                is_away = await asyncio.to_thread(is_store_away, self._run_dir)
                retry.record_failure(first_error, is_store_away=is_away)
            else:
                retry.record_success()

    async def look_up(self, site: str) -> bool:
        """Read one ticket now, because it may be newer than the last poll. Return False if the store cannot tell."""
        self._lookups += 1
        if self._lookups > LOOKUPS_MAX:
            return not self._has_failed
        known = self._tickets.get(site)
        try:
            ticket = await asyncio.to_thread(self._read_one, site, known)
        except OSError:
            self._has_failed = True
            return False
        if ticket is not None and self._tickets.get(site) == known:  # If not, a poll has read a newer one.
            self._apply(self._tickets | {site: ticket})
        return True

    def _read_all(self, known: dict[str, SiteTicket]) -> _Poll:
        """Read every ticket. The listing has the revocations, so a file that fails hides none of them."""
        now_s = time.time()
        try:
            listing = list_sites(self._run_dir)
        except OSError as error:
            return _Poll({site: ticket.at(now_s) for site, ticket in known.items()}, {OWNER: error})
        poll = _Poll({}, {})
        for site in dict.fromkeys([*listing.sites, OWNER]):
            ticket = known.get(site)
            try:
                if site != OWNER:
                    ticket = read_site_file(self._run_dir, site)
                elif ticket is not None and ticket.digest in listing.revoked:
                    ticket = self._read_successor(ticket)
            except OSError as error:
                poll.errors[site] = error
            if ticket is not None:
                poll.tickets[site] = ticket.unless_in(listing.revoked).at(now_s)
        return poll

    def _read_one(self, site: str, known: SiteTicket | None) -> SiteTicket | None:
        if site != OWNER:
            return read_site_ticket(self._run_dir, site, time.time())
        if known is None or not is_revoked(self._run_dir, known.digest):
            return known  # The ticket's file may be older than ATOLL_CREDENTIALS.
        return self._read_successor(known)

    def _read_successor(self, revoked: SiteTicket) -> SiteTicket:
        """Return the owner's ticket that replaces a revoked one. Raises OSError."""
        try:
            return owner_ticket(digest_of(present_ticket(self._run_dir).token))
        except AtollError:  # The run is over, or its ticket or key is damaged.
            return replace(revoked, state=TicketState.REVOKED)

    def _apply(self, tickets: dict[str, SiteTicket]) -> None:
        """Switch to these tickets, and lock out the sites whose old ticket is no longer valid."""
        if tickets == self._tickets:
            return
        before = self._tickets
        self._tickets = tickets
        for site in sorted(before.keys() | tickets.keys()):
            if is_owners_ticket(site):  # Their learners' names show no ticket, so only their calls end.
                continue
            old = before.get(site)
            new = tickets.get(site)
            if new is None:
                self._on_locked_out(SiteLockedOut(site, invalid_text(site, None), is_revoked=False))
                continue
            is_replaced = old is not None and old.digest != new.digest
            has_become_invalid = new != old and new.state != TicketState.VALID
            if is_replaced or has_become_invalid:
                text = invalid_text(site, new.state)
                self._on_locked_out(SiteLockedOut(site, text, is_revoked=new.state == TicketState.REVOKED))
        self._on_change(tuple(tickets.values()))
