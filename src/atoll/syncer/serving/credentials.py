"""The certificate that authenticates a syncer, and the token that authenticates its learners.

They are drawn at the start of a run and kept in its directory, readable by its owner only, so that a join ticket stays
valid when the syncer restarts or moves to another host.

People copy the run's ticket to other machines, so it must be revocable at any time. The run's shards therefore use an
internal token instead, which follows from the certificate's key.

A slow write can put a revoked secret back into its file. So every reader checks what it has read against the
revocations (storage/directory/site_tickets.py). The successor of a revoked token follows from that token and the key,
so all readers agree on it, whichever of the owner's tokens the file holds.
"""

import base64
import hmac
import ipaddress
import os
import secrets
import socket
import ssl
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import psutil

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location, has_file, local_folder
from atoll.common.files.store_errors import read_start
from atoll.errors import ConfigError, JoinError, RunError
from atoll.protocol.channel import addresses_in, format_address, load_token, parse_address, parse_url
from atoll.protocol.sites import OWNER
from atoll.protocol.ticket import OVER, TICKET_FILE, Ticket, is_over, stored_ticket
from atoll.protocol.tls import BYTES_MAX, CREDENTIALS, NAME, Tls, load_tls
from atoll.storage.directory.run_directory import EXPIRED_TICKET_FILE, KEY_FILE, create_local_folder, read_whole
from atoll.storage.directory.site_tickets import digest_of, is_revoked, mark_issued, mark_revoked

TOKEN_BYTES = 18
VALID_DAYS = 3650
CLOCK_SKEW_DAYS = 365
"""A learner whose clock is wrong by this much can still join."""
INTERNAL_INTERFACES = ("docker", "br-", "veth", "virbr", "lxcbr", "lxdbr", "podman", "cni", "flannel", "cali", "kube")
"""Name prefixes of the interfaces that lead only to this machine's containers and virtual machines."""
ANYWHERE = ("0.0.0.0", "::")


class Credentials(NamedTuple):
    """A token and a certificate. Only tests omit the token, which lets anyone on this machine join."""

    token: str = ""
    tls: Tls = Tls()

    @property
    def internal_token(self) -> str:
        """The token of the run's shards."""
        return _token_of_key(self.tls.key) if self.token and self.tls.key else self.token

    def identity(self) -> Identity:
        return Identity(self.tls, digest_of(self.token), digest_of(self.internal_token))


class Identity(NamedTuple):
    """The certificate and key of a syncer, and the digests of the two tokens that give full access."""

    tls: Tls
    owner_digest: str
    internal_digest: str


def _token_of_key(key: bytes) -> str:
    return hmac.digest(key.strip(), b"internal token", "sha256").hex()


def environment_credentials(environ: Mapping[str, str] = os.environ) -> Credentials:
    """Return the user's own credentials, from the folder in ATOLL_CREDENTIALS."""
    return Credentials(load_token(environ), load_tls(environ, listens=True))


def credentials_of(run_dir: Location, *, create: bool = True) -> Credentials:
    """Return the user's own credentials if the environment has some, those that the run already has, or new ones.

    Even loopback needs a token, because a machine may have other users. Raises ConfigError if the user's credentials
    lack a token or have a revoked key, or if the run has none and `create` is False. Raises OSError if the store fails.
    """
    own = environment_credentials()
    if own.tls and not own.token:
        raise ConfigError(f"{CREDENTIALS}={os.environ[CREDENTIALS]!r} has no token; add one, or unset that variable")
    if _has_revoked_key(run_dir, own.tls):
        raise ConfigError(
            f"{CREDENTIALS}={os.environ[CREDENTIALS]!r} has a key that was revoked; make a new key and certificate, or "
            "unset that variable"
        )
    if own.token and is_revoked(run_dir, digest_of(own.token)):
        return own._replace(token=_replacement_token(run_dir))
    if own.token:
        return own
    if has_file(run_dir / KEY_FILE) and not (create and is_over(run_dir)):
        access = stored_ticket(run_dir).access
        tls = Tls(access.tls.certificate, _read_key(run_dir))
        if not _has_revoked_key(run_dir, tls):
            return Credentials(_unrevoked_token(run_dir, access.token or new_token()), tls)
    if not create:
        raise ConfigError(f"{run_dir} has no credentials; start its syncer first, or set {CREDENTIALS} for both")
    return Credentials(new_token(), new_certificate())


def _replacement_token(run_dir: Location) -> str:
    """Return the owner's present token, or a new one if the run has no ticket."""
    if is_over(run_dir) or not has_file(run_dir / TICKET_FILE):
        return new_token()
    return present_ticket(run_dir).token


def present_ticket(run_dir: Location) -> Ticket:
    """Return the owner's ticket, with a token that is not revoked. Raises JoinError, ConfigError or OSError."""
    ticket = stored_ticket(run_dir)
    return replace(ticket, token=_unrevoked_token(run_dir, ticket.token))


def _unrevoked_token(run_dir: Location, token: str) -> str:
    """Return this token of the owner, or else its first successor that is not revoked. Raises OSError."""
    while is_revoked(run_dir, digest_of(token)):
        key = _read_key(run_dir) if has_file(run_dir / KEY_FILE) else b""
        if not key or _has_revoked_key(run_dir, Tls(key=key)):  # Others could compute that successor too.
            return new_token()
        successor = hmac.digest(key.strip(), f"successor of {token}".encode(), "sha256")
        token = base64.urlsafe_b64encode(successor[:TOKEN_BYTES]).decode()
    return token


def _read_key(run_dir: Location) -> bytes:
    """Raises OSError, or RunError if the file is empty or huge."""
    key = read_whole(run_dir / KEY_FILE, BYTES_MAX)
    if not key.strip():  # Anybody could compute the tokens that follow from it.
        raise RunError(f"{run_dir / KEY_FILE} is empty; restore it, or delete it and give every site a new ticket")
    return key


def _digests_of_key(tls: Tls) -> list[str]:
    """Return the digests of a key and its certificate. Each has its own file, so either can come back alone."""
    digests = [digest_of(_token_of_key(tls.key))] if tls.key else []
    if tls.certificate:
        digests.append(digest_of(_der_of(tls.certificate).hex()))
    return digests


def _has_revoked_key(run_dir: Location, tls: Tls) -> bool:
    return any(is_revoked(run_dir, digest) for digest in _digests_of_key(tls))


def revoke_key(run_dir: Location, ticket: Ticket) -> None:
    """Revoke the run's key, and the certificate in this ticket, for good."""
    key = _read_key(run_dir) if has_file(run_dir / KEY_FILE) else b""
    for digest in _digests_of_key(Tls(ticket.access.tls.certificate, key)):
        mark_revoked(run_dir, digest)


def _der_of(certificate: bytes) -> bytes:
    return ssl.PEM_cert_to_DER_cert(certificate.decode("ascii").strip()) if certificate else b""


def new_token() -> str:
    """Return a random secret."""
    return secrets.token_urlsafe(TOKEN_BYTES)


def new_certificate() -> Tls:
    """Return a new key and a certificate that it has signed itself."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, NAME)])
    certificate = (
        x509.CertificateBuilder(issuer_name=name, subject_name=name, public_key=key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=CLOCK_SKEW_DAYS))
        .not_valid_after(now + timedelta(days=VALID_DAYS))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    unencrypted = serialization.NoEncryption()
    return Tls(certificate.public_bytes(pem), key.private_bytes(pem, serialization.PrivateFormat.PKCS8, unencrypted))


def write_ticket(run_dir: Location, run_id: str, address: str, credentials: Credentials) -> Ticket:
    """Write the join ticket of a run, and the key of its certificate, to files that only their owner can read."""
    key = credentials.tls.key
    if credentials.tls and not _holds_key(run_dir, key):  # A needless write could arrive after the key's replacement.
        write_atomic(run_dir / KEY_FILE, key, private=True)
    ticket = Ticket(address, run_id, credentials.token, _der_of(credentials.tls.certificate))
    return publish_ticket(run_dir, ticket)


def _holds_key(run_dir: Location, key: bytes) -> bool:
    file = run_dir / KEY_FILE
    return has_file(file) and read_start(file, BYTES_MAX) == key


def publish_ticket(run_dir: Location, ticket: Ticket) -> Ticket:
    """Store the owner's ticket, and return it. A token that is revoked, even during the write, is replaced."""
    while True:
        ticket = replace(ticket, token=_unrevoked_token(run_dir, ticket.token))
        mark_issued(run_dir, OWNER, digest_of(ticket.token))
        store_ticket(run_dir, str(ticket))
        if not is_revoked(run_dir, digest_of(ticket.token)):
            return ticket


def store_ticket(run_dir: Location, line: str) -> None:
    """Write the run's ticket file, and for a bucket also a copy for the learners of this machine."""
    create_local_folder(run_dir)
    for folder in dict.fromkeys([run_dir, local_folder(run_dir)]):
        write_atomic(folder / TICKET_FILE, f"{line}\n".encode(), private=True)


def expire_ticket(run_dir: Location) -> None:
    """Erase the token of a finished run. Its certificate and the token's digest stay, for answering late sites."""
    with suppress(JoinError, ConfigError):  # Another syncer was faster, or the ticket is damaged.
        ticket = present_ticket(run_dir)
        expired = replace(ticket, token=digest_of(ticket.token))
        write_atomic(run_dir / EXPIRED_TICKET_FILE, f"{expired}\n".encode(), private=True)
    store_ticket(run_dir, OVER)


def identity_of(run_dir: Location) -> Identity:
    """Return the syncer's identity, even after the run's end."""
    if is_over(run_dir) and has_file(run_dir / EXPIRED_TICKET_FILE):
        access = stored_ticket(run_dir / EXPIRED_TICKET_FILE).access
        owner_digest = access.token
        if not access.tls:
            return Identity(access.tls, owner_digest, owner_digest)
        tls = Tls(access.tls.certificate, _read_key(run_dir))
        return Identity(tls, owner_digest, digest_of(_token_of_key(tls.key)))
    return credentials_of(run_dir).identity()


def reachable_address(host: str, port: int, given: str | None = None) -> str:
    """Return the address that other machines can use for a syncer that listens at `host`.

    `given` is the option `--address`: HOST, HOST:PORT, a URL, or several with commas. Raises ConfigError otherwise.
    """
    if given is None:
        return format_address(_outward_address() if host in ANYWHERE else host, port)
    if "," in given:
        return ",".join(reachable_address(host, port, address) for address in addresses_in(given))
    if "/" in given:
        parse_url(given)
        return given
    has_port = ":" in given and not given.endswith("]")  # An IPv6 host has colons, but is in brackets.
    address = given if has_port else f"{given}:{port}"
    return format_address(*parse_address(address))


def local_host(host: str) -> str:
    """Return the host at which this machine reaches a server that listens at `host`."""
    return "127.0.0.1" if host in ANYWHERE else host


def _outward_address() -> str:
    """Return this machine's address on its default route, or else on another interface. No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            # This address is reserved for documentation, so it is never on a local network.
            probe.connect(("192.0.2.1", 9))
            return str(probe.getsockname()[0])
        except OSError:
            return next(_interface_addresses(), "127.0.0.1")


def _interface_addresses() -> Iterator[str]:
    """Yield the IPv4 addresses of the working interfaces that may lead to other machines."""
    working = {name for name, state in psutil.net_if_stats().items() if state.isup}
    for name, addresses in psutil.net_if_addrs().items():
        if name not in working or name.startswith(INTERNAL_INTERFACES):
            continue
        for entry in addresses:
            if entry.family == socket.AF_INET:
                address = ipaddress.ip_address(entry.address)
                if not address.is_loopback and not address.is_link_local:
                    yield entry.address
