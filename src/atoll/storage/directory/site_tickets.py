"""The tickets that `atoll ticket` has issued: one file per site in the run's directory.

A file holds the digest of the token, and is not enough to join. The syncer reads the files every second.
"""

import hashlib
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from atoll.common.files.atomic_files import sync_directory, write_atomic
from atoll.common.files.bucket import Location, has_file
from atoll.common.limits import SITE_PATTERN, Word
from atoll.protocol.sites import OWNER
from atoll.protocol.validation import WireError, check
from atoll.storage.directory.run_directory import SITES_FOLDER

SITES_MAX = 4096
FILE_BYTES_MAX = 4096
EXPIRES_MAX_S = 2**35


class TicketState(StrEnum):
    """The states of a ticket. Only a valid one admits its site."""

    VALID = "valid"
    REVOKED = "revoked"
    EXPIRED = "expired"
    DAMAGED = "damaged"
    """Its file cannot be read."""


@dataclass(frozen=True, slots=True)
class SiteTicket:
    """The data that the syncer needs to check one site's ticket."""

    site: Word
    digest: Annotated[str, Meta(max_length=64)]
    read_only: bool
    expires_s: float
    """Unix time at which the ticket expires; 0 if it never does."""
    state: Word
    """A value of `TicketState`."""
    issued_s: float = 0.0
    """Unix time at which the ticket was created or last extended."""
    salt: Annotated[str, Meta(max_length=64)] = ""
    """Gives the token, but only together with the owner's token. So extending a ticket can print it again."""

    @property
    def expiry_text(self) -> str:
        """The time at which the ticket expires, for people."""
        return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(self.expires_s)) if self.expires_s else "never"

    def at(self, now_s: float) -> SiteTicket:
        """Return the ticket with its state at this Unix time."""
        has_expired = 0 < self.expires_s <= now_s
        if self.state == TicketState.VALID and has_expired:
            return replace(self, state=TicketState.EXPIRED)
        return self


def digest_of(token: str) -> str:
    """Return the digest of a token. Tokens are random, so a fast hash is enough."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()


def owner_ticket(digest: str) -> SiteTicket:
    """Return the entry for the run's own ticket, whose token has this digest."""
    return SiteTicket(OWNER, digest, read_only=False, expires_s=0.0, state=TicketState.VALID)


def mark_revoked(run_dir: Location, digest: str) -> None:
    """Record that a token of the owner is revoked. Otherwise ATOLL_CREDENTIALS would bring it back."""
    (run_dir / SITES_FOLDER).mkdir(exist_ok=True)
    write_atomic(run_dir / SITES_FOLDER / f"{digest}.revoked", b"")
    sync_directory(run_dir)


def is_revoked(run_dir: Location, digest: str) -> bool:
    """Return whether the owner has revoked its token with this digest. Raises OSError."""
    return has_file(run_dir / SITES_FOLDER / f"{digest}.revoked")


def write_site_ticket(run_dir: Location, ticket: SiteTicket) -> None:
    """Create or replace the file of a site, durably."""
    (run_dir / SITES_FOLDER).mkdir(exist_ok=True)
    write_atomic(run_dir / SITES_FOLDER / f"{ticket.site}.json", msgspec.json.encode(ticket) + b"\n")
    sync_directory(run_dir)


def read_site_ticket(run_dir: Location, site: str, now_s: float, known: SiteTicket | None = None) -> SiteTicket | None:
    """Return a site's ticket, or None if it has none.

    Args:
        run_dir: The run's directory or bucket.
        site: The site's name.
        now_s: The Unix time, which decides whether the ticket has expired.
        known: The ticket as it was last read. It is used during an I/O error, which must not lock a site out.

    Raises:
        BlockingIOError: The store is unreachable, and there is no `known` ticket.
    """
    damaged = SiteTicket(site, digest="", read_only=True, expires_s=0.0, state=TicketState.DAMAGED)
    path = run_dir / SITES_FOLDER / f"{site}.json"
    try:
        if not re.fullmatch(SITE_PATTERN, site) or not has_file(path):
            return None
        with path.open("rb") as file:
            ticket = msgspec.json.decode(file.read(FILE_BYTES_MAX).decode(), type=SiteTicket)
        ticket = replace(ticket, site=site)  # The file's name decides, in case the file was copied.
        check(ticket)
    except msgspec.DecodeError, UnicodeDecodeError, WireError, RecursionError, PermissionError:
        return damaged
    except OSError as error:
        if known is None and isinstance(error, BlockingIOError):
            raise
        ticket = damaged if known is None else known
    if not 0 <= ticket.expires_s <= EXPIRES_MAX_S:
        return damaged
    return ticket.at(now_s)


def read_site_tickets(run_dir: Location, now_s: float, known: Mapping[str, SiteTicket] = {}) -> tuple[SiteTicket, ...]:
    """Return all tickets, sorted by site. Raises OSError, also if the run's directory is gone."""
    try:
        names = [path.name for path in (run_dir / SITES_FOLDER).iterdir()]
    except FileNotFoundError, NotADirectoryError:
        names = []
    sites = sorted(name.removesuffix(".json") for name in names if name.endswith(".json"))
    tickets = [read_site_ticket(run_dir, site, now_s, known.get(site)) for site in sites[:SITES_MAX]]
    if isinstance(run_dir, Path):
        # Raise OSError if the directory was moved during the read, so that its tickets are not reported as deleted.
        run_dir.stat()
    return tuple(ticket for ticket in tickets if ticket is not None)
