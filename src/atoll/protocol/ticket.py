"""The join ticket: one line with everything that a machine needs to join a run.

    ATOLL_JOIN=atoll1:... atoll run train.py

It holds the syncer's address, the run, the token and the syncer's certificate. Whoever has it can join, so it belongs
in the environment or in a file, never on a command line or in a log. The syncer also writes it to the run's directory,
and learners that share that disk may use the directory in place of the ticket.
"""

import base64
import contextlib
import os
import re
import ssl
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import msgspec

from atoll.common.files.bucket import Location, has_folder
from atoll.common.files.store_errors import WAIT_FOR_STORE, is_temporary, read_start
from atoll.common.foreign_text import TICKET_PREFIX
from atoll.errors import ConfigError, JoinError
from atoll.protocol.channel import addresses_in, check_text, is_url, load_token, parse_target, unreachable_remedy
from atoll.protocol.sites import OWNER, site_of_token
from atoll.protocol.tls import Tls, load_tls

JOIN = "ATOLL_JOIN"
"""Environment variable with a ticket, its file, or the directory of a run."""
OFF = "off"
"""Value of that variable with which a script trains alone."""
PREFIX = TICKET_PREFIX
WITH_BREAKS = re.compile(rf"{PREFIX}[\w\s-]+")
"""A ticket that a mail or a terminal may have wrapped, and the words after it."""
WITHOUT_PREFIX = re.compile(r"[\w\r\n-]{80,}")
"""A ticket without its prefix, which is the part that a double click selects."""
SECRET = re.compile(r"[\w-]{64,}")
"""A run of characters that is too long for a label of a host name, and so must be a piece of a ticket."""
TICKET_FILE = "ticket"
"""File in the run's directory. Only its owner can read it."""
OVER = "over"
"""Content of the ticket file once the run is over."""
LENGTH_MAX = 16_384
FILE_BYTES_MAX = 4 * LENGTH_MAX
CHECKSUM_BYTES = 4


class Access(NamedTuple):
    """How to reach a syncer."""

    address: str
    """HOST:PORT, or a URL for WebSocket. The addresses of standbys follow after commas."""
    token: str = ""
    tls: Tls = Tls()
    run_id: str = ""
    """The run to join, or empty to accept any run."""
    shard: int | None = None
    """The shard to reach at this address, or None for the syncer itself."""


@dataclass(frozen=True, slots=True)
class Ticket:
    """The content of a ticket."""

    address: str
    run_id: str
    token: str = field(default="", repr=False)
    certificate: bytes = b""
    """The syncer's certificate in DER format, or empty if it listens without TLS."""

    def __str__(self) -> str:
        """Return the line that `read_ticket` parses."""
        body = msgspec.msgpack.encode((self.address, self.run_id, self.token, self.certificate))
        encoded = base64.urlsafe_b64encode(_checksum(body) + body).decode()
        return PREFIX + encoded.rstrip("=")

    @property
    def access(self) -> Access:
        """The address and credentials with which to reach the syncer."""
        pem = ssl.DER_cert_to_PEM_cert(self.certificate).encode() if self.certificate else b""
        return Access(self.address, self.token, Tls(pem), self.run_id)


def _checksum(body: bytes) -> bytes:
    return zlib.crc32(body).to_bytes(CHECKSUM_BYTES, "big")


def is_ticket(source: str) -> bool:
    """Whether `source` is a ticket, which must not be shown."""
    return PREFIX in source


def is_path(source: str) -> bool:
    """Whether `source` is a ticket's file, or the directory of a run, whose syncer may not have started yet."""
    if is_ticket(source) or is_url(source):
        return False
    return os.sep in source or os.path.exists(source)


def find_ticket(text: str) -> str:
    """Return the ticket in a text that may also have quotes, a command or line breaks. `read_ticket` checks it."""
    found = WITH_BREAKS.search(text)
    if found is None:
        return PREFIX + "".join(text.split())
    pieces = found[0][:LENGTH_MAX].split()
    for candidate in accumulate(pieces):
        with contextlib.suppress(ConfigError):  # Only the checksum shows where the ticket ends.
            return str(read_ticket(candidate))
    return pieces[0]


def read_ticket(line: str) -> Ticket:
    """Parse a ticket. Raises ConfigError without quoting it, because it is a secret."""
    text = line.strip()
    try:
        return _decode_ticket(text)
    except ValueError, msgspec.DecodeError, ConfigError:
        raise _damaged(text) from None


def _decode_ticket(text: str) -> Ticket:
    if len(text) > LENGTH_MAX:
        raise ValueError("too long")
    encoded = text.removeprefix(PREFIX)
    padding = "=" * (-len(encoded) % 4)
    raw = base64.b64decode(encoded + padding, altchars=b"-_", validate=True)
    body = raw[CHECKSUM_BYTES:]
    if raw[:CHECKSUM_BYTES] != _checksum(body):
        raise ValueError("wrong checksum")
    ticket = Ticket(*msgspec.msgpack.decode(body, type=tuple[str, str, str, bytes]))
    for address in addresses_in(ticket.address):
        parse_target(address)
    if str(ticket) != text:
        raise ValueError("not the canonical spelling")
    return ticket


def _damaged(text: str) -> ConfigError:
    size = f"{len(text)} characters"
    return ConfigError(f"the join ticket with {size} is damaged or incomplete; copy the whole line again")


def is_off(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether the user has asked scripts to train alone. This wins over an address in the script."""
    return environ.get(JOIN, "").strip().lower() == OFF


def source_of(address: str | None, environ: Mapping[str, str] = os.environ) -> str:
    """Return where to join: `address`, or else ATOLL_JOIN.

    Raises ConfigError if neither is given, or if the value is a damaged ticket.
    """
    if address is not None:
        check_text("address", address)
    source = (address or environ.get(JOIN) or "").strip()
    if not source:
        raise ConfigError(
            f"there is no run to join; start this script with `atoll run SCRIPT`, or set {JOIN} to a ticket from "
            f"`atoll ticket add`. To train alone, set {JOIN}={OFF}"
        )
    if not address and is_off(environ):
        raise ConfigError(f"{JOIN}={OFF} names no run; set it to a run's ticket, or give the run's directory")
    if WITH_BREAKS.search(source):
        return find_ticket(source)
    if not SECRET.search(source) or os.path.exists(source):
        return source
    if WITHOUT_PREFIX.fullmatch(source):
        return find_ticket(source)
    raise _damaged(source)


def describe_silent_syncer(source: str) -> str:
    """Return a line for a wait in which the syncer at `source` has not answered yet, with what to check."""
    try:
        address = access_to(source).address
        host, _ = parse_target(addresses_in(address)[0])
    except (ConfigError, JoinError) as error:
        return f"waiting for the syncer: {error}"
    return f"waiting for the syncer at {address}; {unreachable_remedy(host)}"


def access_to(source: str, environ: Mapping[str, str] = os.environ) -> Access:
    """Return how to reach the syncer at `source`: a ticket, its file, the directory of a run, or HOST:PORT.

    Call it again for each connection, because the syncer in a directory may have moved to another host. For HOST:PORT,
    token and certificate come from the ticket in ATOLL_JOIN, or from ATOLL_CREDENTIALS. Raises ConfigError for a
    source that cannot work, and JoinError for a directory without a ticket.
    """
    if is_ticket(source):
        return read_ticket(source).access
    if is_path(source):
        return ticket_in(Path(source)).access
    if source == OVER:
        raise JoinError("this ticket's run is over, so nobody can join it")
    if ":" not in source:
        raise ConfigError(f"address={source[:120]!r} must be HOST:PORT, a ticket, or a file or directory that exists")
    for address in addresses_in(source):
        parse_target(address)
    joined = environ.get(JOIN, "")
    if is_ticket(joined) or os.path.isfile(joined):
        return access_to(source_of(joined))._replace(address=source)
    access = Access(source, load_token(environ), load_tls(environ))
    if any(map(is_url, addresses_in(source))) and not access.tls:
        raise ConfigError(f"the address {source} is not enough to join; set {JOIN} to the run's ticket")
    return access


def site_of(source: str) -> str:
    """Return the site of the ticket at `source`. If a run's directory has no ticket yet, the site is the owner."""
    with contextlib.suppress(JoinError, ConfigError):
        return site_of_token(access_to(source).token)
    return OWNER


def is_over(directory: str | Location) -> bool:
    """Whether the run in this directory, or with this ticket file, is over, so that nobody can join it.

    Raises OSError if the store cannot tell.
    """
    path = Path(directory) if isinstance(directory, str) else directory
    try:
        return read_start(_ticket_file(path), FILE_BYTES_MAX).strip() == OVER.encode()
    except FileNotFoundError, NotADirectoryError:
        return False


def is_known_to_be_over(directory: str | Location) -> bool:
    """Like `is_over`, but False if the store cannot tell. Use it only to stop waiting for a syncer."""
    try:
        return is_over(directory)
    except OSError:
        return False


def _ticket_file(path: Location) -> Location:
    return path / TICKET_FILE if has_folder(path) else path


def ticket_in(path: Location) -> Ticket:
    """Read the ticket in a file or a run's directory. Raises JoinError if there is none right now, or ConfigError."""
    try:
        return stored_ticket(path)
    except OSError as error:
        text = f"join ticket {str(path)!r} cannot be read: {error}"
        if is_temporary(error):
            raise JoinError(f"{text}; {WAIT_FOR_STORE}") from error
        raise ConfigError(text) from error


def stored_ticket(path: Location) -> Ticket:
    """Like `ticket_in`, but an error of the store stays an OSError, so that nobody takes it for a missing ticket."""
    file = _ticket_file(path)
    try:
        data = read_start(file, FILE_BYTES_MAX)
    except FileNotFoundError:
        raise JoinError(f"no syncer has written a join ticket to {file} yet; is it running?") from None
    # A ticket is ASCII. UTF-16 only adds a byte order mark and zeros to that.
    text = data.decode("ascii", errors="ignore").replace("\0", "")
    if not text.strip():
        raise ConfigError(f"the ticket file {str(file)!r} is empty; get a new ticket with `atoll ticket add`")
    if text.strip() == OVER:
        raise JoinError(f"the run in {file.parent} is over, so nobody can join it")
    return read_ticket(find_ticket(text))
