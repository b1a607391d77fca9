"""Certificates.

One certificate, made by the user, serves the syncer and all shards. Learners have a copy and trust nothing else.
Callers are authenticated by the token (protocol.channel).
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from atoll.errors import ConfigError

CERT, KEY = "ATOLL_TLS_CERT", "ATOLL_TLS_KEY"
"""Environment variables with the paths of PEM files."""
NAME = "atoll"
"""Name in the certificate. It stays valid when the run moves to another host."""
BYTES_MAX = 1 << 20


@dataclass(frozen=True)
class Tls:
    """What a process needs for TLS. Empty: connections are not encrypted."""

    certificate: bytes = b""
    """PEM."""
    key: bytes = field(default=b"", repr=False)
    """PEM, only for processes that listen."""

    def __bool__(self) -> bool:
        return bool(self.certificate)


def load_tls(environ: Mapping[str, str] = os.environ, *, listens: bool = False) -> Tls:
    """Load the files that ATOLL_TLS_CERT and ATOLL_TLS_KEY name. listens: a key is required. Raises ConfigError if it
    cannot work."""
    cert, key = environ.get(CERT, ""), environ.get(KEY, "")
    if not cert:
        if key:
            raise ConfigError(f"{KEY}={key!r} is set and {CERT} is not; set both, or neither")
        return Tls()
    certificate = _read(CERT, cert)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate.decode("ascii"))
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(
            f"{CERT}={cert!r} has no certificate in PEM: {error}; docs/guide/training-loop.md makes one"
        ) from error
    if not listens:
        return Tls(certificate)
    if not key:
        raise ConfigError(f"{CERT} is set and {KEY} is not; a server needs the certificate's key too")
    secret = _read(KEY, key)
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(cert, key, password=_no_password)
    except (ssl.SSLError, ValueError) as error:
        raise ConfigError(
            f"{KEY}={key!r} is not the key of {CERT}={cert!r}: {error}; docs/guide/training-loop.md makes both"
        ) from error
    return Tls(certificate, secret)


def _no_password() -> str:
    raise ValueError("it has a password, and nobody is there to type it")


def _read(name: str, path: str) -> bytes:
    try:
        if Path(path).exists() and not Path(path).is_file():
            raise ConfigError(f"{name}={path!r} is not a regular file; give one in PEM")
        with open(path, "rb") as file:
            return file.read(BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"{name}={path!r} cannot be read: {error}; give a readable file") from error
