"""Follows the tickets in the run's directory, so that `atoll ticket` takes effect during a run."""

import asyncio
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from atoll.common.files.bucket import Location
from atoll.errors import ConfigError, JoinError
from atoll.protocol.problems import Problem, ProblemKind
from atoll.protocol.sites import OWNER
from atoll.protocol.ticket import TICKET_FILE, ticket_in
from atoll.storage.directory.site_tickets import (
    SiteTicket,
    TicketState,
    digest_of,
    is_revoked,
    owner_ticket,
    read_site_ticket,
    read_site_tickets,
)
from atoll.syncer.machine.events import SiteLockedOut
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.persistence.log_once import LogOnce
from atoll.syncer.serving.access import invalid_text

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
        self._owner_digest = owner_digest
        self._run_dir = run_dir
        self._on_change = on_change
        self._on_locked_out = on_locked_out
        self._tickets: dict[str, SiteTicket] = {}
        self._lookups = 0

    def load(self) -> None:
        """Read the tickets before the first call arrives. Raises OSError."""
        tickets = {ticket.site: ticket for ticket in read_site_tickets(self._run_dir, time.time())}
        if self._owner_digest is not None:  # A syncer that starts has not written its ticket file yet.
            tickets[OWNER] = owner_ticket(self._owner_digest)
        self._apply(tickets)

    async def follow(self, reserve: DescriptorReserve, show: Callable[[str], None]) -> None:
        """Poll forever. While the directory cannot be read, the known tickets stay valid until they expire."""
        on_error = partial(LogOnce(show).report, "the sites' tickets cannot be read")

        def read() -> tuple[SiteTicket, ...]:
            with reserve.lent():  # A site must not prevent its revocation by using up all descriptors.
                sites = read_site_tickets(self._run_dir, time.time(), self._tickets)
                owner = self._read_ticket(OWNER)
            return sites if owner is None else (*sites, owner)

        while True:
            await asyncio.sleep(POLL_S if isinstance(self._run_dir, Path) else BUCKET_POLL_S)
            known = self._tickets
            self._lookups = 0
            try:
                found = await asyncio.to_thread(read)
                on_error(None)
            except OSError as error:
                found = tuple(ticket.at(time.time()) for ticket in known.values())
                has_sites = bool(known.keys() - {OWNER})
                on_error(error if has_sites else None)
            if self._tickets is known:  # If not, a lookup has read something newer meanwhile.
                self._apply({ticket.site: ticket for ticket in found})

    async def look_up(self, site: str) -> None:
        """Read one site's ticket now, because it may have been added since the last poll."""
        self._lookups += 1
        if self._lookups > LOOKUPS_MAX:
            return
        known = self._tickets.get(site)
        try:
            ticket = await asyncio.to_thread(self._read_ticket, site)
        except BlockingIOError:
            return
        if ticket is not None and self._tickets.get(site) == known:  # If not, a poll has read a newer one.
            self._apply(self._tickets | {site: ticket})

    def _read_ticket(self, site: str) -> SiteTicket | None:
        known = self._tickets.get(site)
        if site != OWNER:
            return read_site_ticket(self._run_dir, site, time.time(), known)
        if known is None:
            return None
        try:
            if not is_revoked(self._run_dir, known.digest):  # The file may be older than ATOLL_CREDENTIALS.
                return known
            return owner_ticket(digest_of(ticket_in(self._run_dir / TICKET_FILE).token))
        except JoinError, ConfigError, OSError:  # The run is over, or its store fails. Neither revokes the ticket.
            return known

    def _apply(self, tickets: dict[str, SiteTicket]) -> None:
        """Switch to these tickets, and lock out the sites whose old ticket is no longer valid."""
        if tickets == self._tickets:
            return
        before = self._tickets
        self._tickets = tickets
        # The run's own learners share the owner's names, so replacing that ticket only ends its calls.
        for site in sorted((before.keys() | tickets.keys()) - {OWNER}):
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
