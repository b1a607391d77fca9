"""The tickets that `atoll ticket` has issued: one file per site in the run's directory.

A file holds the digest of the token, and is not enough to join. The syncer reads the files every second.

A revocation is a file of its own, `<digest>.revoked`, which is never changed or removed. So no write can undo it, not
even one that began earlier and arrives later (R35). Such a write can hide a site's present ticket, so each ticket also
leaves a file `<site>.issued/<digest>`, and revoking a site covers all of those.
"""

import hashlib
import re
import time
from collections.abc import Container
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from atoll.common.files.atomic_files import remove_tree, sync_directory, write_atomic
from atoll.common.files.bucket import Location, has_file, has_folder, make_folder
from atoll.common.files.store_errors import read_start
from atoll.common.limits import SITE_PATTERN, Word
from atoll.protocol.sites import OWNER
from atoll.protocol.validation import WireError, check
from atoll.storage.directory.run_directory import SITES_FOLDER

SITES_MAX = 4096
FILE_BYTES_MAX = 4096
EXPIRES_MAX_S = 2**35
REVOKED_SUFFIX = ".revoked"
ISSUED_SUFFIX = ".issued"
DIGEST_PATTERN = "[0-9a-f]{64}"


class TicketState(StrEnum):
    """The states of a ticket. Only a valid one admits its site."""

    VALID = "valid"
    REVOKED = "revoked"
    EXPIRED = "expired"
    DAMAGED = "damaged"
    """Its file was read, and holds no ticket."""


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

    def unless_in(self, revoked: Container[str]) -> SiteTicket:
        """Return the ticket, as revoked if its digest is among these."""
        return replace(self, state=TicketState.REVOKED) if self.digest in revoked else self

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
    """Record for good that the secret with this digest is revoked."""
    make_folder(run_dir / SITES_FOLDER)
    write_atomic(run_dir / SITES_FOLDER / f"{digest}{REVOKED_SUFFIX}", b"")
    sync_directory(run_dir)


def is_revoked(run_dir: Location, digest: str) -> bool:
    """Return whether the secret with this digest is revoked. Raises OSError."""
    return has_file(run_dir / SITES_FOLDER / f"{digest}{REVOKED_SUFFIX}")


def mark_issued(run_dir: Location, site: str, digest: str) -> None:
    """Record for good that a site gets the token with this digest."""
    folder = _issued_folder(run_dir, site)
    make_folder(folder, parents=True, private=site == OWNER)  # The owner may have chosen a token that can be guessed.
    write_atomic(folder / digest, b"")
    sync_directory(run_dir / SITES_FOLDER)


def issued_digests(run_dir: Location, site: str) -> list[str]:
    """Return the digests of all tokens that a site has got. Atoll 0.12 recorded none. Raises OSError."""
    folder = _issued_folder(run_dir, site)
    names = [path.name for path in folder.iterdir()] if has_folder(folder) else []
    return [name for name in names if re.fullmatch(DIGEST_PATTERN, name)]


def _issued_folder(run_dir: Location, site: str) -> Location:
    return run_dir / SITES_FOLDER / f"{site}{ISSUED_SUFFIX}"


def revoke_tokens(run_dir: Location, site: str, present_digest: str = "") -> None:
    """Revoke a site's present token for good, if it is known, and all others that the site has got."""
    if present_digest:
        mark_revoked(run_dir, present_digest)
    for digest in issued_digests(run_dir, site):
        if not is_revoked(run_dir, digest):
            mark_revoked(run_dir, digest)


def revoke_site_ticket(run_dir: Location, ticket: SiteTicket) -> None:
    """Revoke a site's tickets for good."""
    revoke_tokens(run_dir, ticket.site, ticket.digest)
    # A syncer of Atoll 0.12 may still be running, and reads only the site's own file.
    write_site_ticket(run_dir, replace(ticket, state=TicketState.REVOKED))


def revoke_all_tickets(run_dir: Location) -> None:
    """Revoke every token of the owner and of all sites for good."""
    for ticket in read_site_tickets(run_dir, time.time()):
        revoke_site_ticket(run_dir, ticket)
    for site in list_sites(run_dir).issued:
        revoke_tokens(run_dir, site)


def remove_site(run_dir: Location, site: str) -> None:
    """Revoke a site's tickets for good, and remove all its other files."""
    ticket = read_site_file(run_dir, site)
    revoke_tokens(run_dir, site, "" if ticket is None else ticket.digest)
    remove_tree(_issued_folder(run_dir, site))
    site_file(run_dir, site).unlink(missing_ok=True)


def write_site_ticket(run_dir: Location, ticket: SiteTicket) -> None:
    """Create or replace the file of a site, durably."""
    make_folder(run_dir / SITES_FOLDER)
    write_atomic(site_file(run_dir, ticket.site), msgspec.json.encode(ticket) + b"\n")
    sync_directory(run_dir)


def site_file(run_dir: Location, site: str) -> Location:
    return run_dir / SITES_FOLDER / f"{site}.json"


class SiteListing(NamedTuple):
    """The names in the folder of tickets."""

    sites: list[str]
    """The sites that have a file, sorted."""
    revoked: frozenset[str]
    """The digests of all revoked secrets."""
    issued: list[str]
    """The sites that have ever got a token, even if their file is lost."""


def list_sites(run_dir: Location) -> SiteListing:
    """List the folder of tickets. Raises OSError, also if the run's directory is gone."""
    try:
        names = [path.name for path in (run_dir / SITES_FOLDER).iterdir()]
    except FileNotFoundError, NotADirectoryError:
        _check_not_moved(run_dir)
        names = []
    sites = sorted(name.removesuffix(".json") for name in names if name.endswith(".json"))
    revoked = frozenset(name.removesuffix(REVOKED_SUFFIX) for name in names if name.endswith(REVOKED_SUFFIX))
    issued = [name.removesuffix(ISSUED_SUFFIX) for name in names if name.endswith(ISSUED_SUFFIX)]
    return SiteListing(sites[:SITES_MAX], revoked, issued)


def read_site_file(run_dir: Location, site: str) -> SiteTicket | None:
    """Return a site's ticket as it was stored, or None. It may be revoked or expired by now. Raises OSError."""
    if not re.fullmatch(SITE_PATTERN, site):
        return None
    path = site_file(run_dir, site)
    if not has_file(path):
        _check_not_moved(run_dir)
        return None
    return _decode_ticket(site, read_start(path, FILE_BYTES_MAX))


def _decode_ticket(site: str, data: bytes) -> SiteTicket:
    damaged = SiteTicket(site, digest="", read_only=True, expires_s=0.0, state=TicketState.DAMAGED)
    try:
        ticket = msgspec.json.decode(data.decode(), type=SiteTicket)
        ticket = replace(ticket, site=site)  # The file's name decides, in case the file was copied.
        check(ticket)
    except msgspec.DecodeError, UnicodeDecodeError, WireError, RecursionError:
        return damaged
    is_hexadecimal = re.fullmatch("[0-9a-f]*", ticket.digest) is not None  # The digest becomes part of a file's name.
    return ticket if is_hexadecimal and 0 <= ticket.expires_s <= EXPIRES_MAX_S else damaged


def _check_not_moved(run_dir: Location) -> None:
    """Raise OSError if the run's directory is gone, so that its tickets do not count as deleted."""
    if isinstance(run_dir, Path):
        run_dir.stat()


def read_site_ticket(run_dir: Location, site: str, now_s: float) -> SiteTicket | None:
    """Return a site's ticket with its state at this Unix time, or None if it has none. Raises OSError."""
    ticket = read_site_file(run_dir, site)
    if ticket is None:
        return None
    if is_revoked(run_dir, ticket.digest):
        return replace(ticket, state=TicketState.REVOKED)
    return ticket.at(now_s)


def read_site_tickets(run_dir: Location, now_s: float) -> tuple[SiteTicket, ...]:
    """Return all tickets with their states at this Unix time, sorted by site. Raises OSError."""
    listing = list_sites(run_dir)
    tickets = [read_site_file(run_dir, site) for site in listing.sites]
    return tuple(ticket.unless_in(listing.revoked).at(now_s) for ticket in tickets if ticket is not None)
