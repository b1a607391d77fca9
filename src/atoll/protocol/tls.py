"""Loads a user's own certificate, key and token.

One certificate, made by the user, serves the syncer and all shards. Learners have a copy and trust nothing else.
Callers are authenticated by the token (protocol.channel).
"""

import codecs
import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from atoll.common.files.bucket import has_file
from atoll.common.files.store_errors import read_start, remedy_for
from atoll.errors import ConfigError

CREDENTIALS = "ATOLL_CREDENTIALS"
"""Environment variable with a folder of the user's own credentials: the files token, certificate and key."""
NAME = "atoll"
"""Name in the certificate. It stays valid when the run moves to another host."""
BYTES_MAX = 1 << 20


@dataclass(frozen=True)
class Tls:
    """A certificate and its key in PEM format. Without a certificate, connections are not encrypted."""

    certificate: bytes = b""
    key: bytes = field(default=b"", repr=False)
    """The private key, which only processes that listen have."""

    def __bool__(self) -> bool:
        return bool(self.certificate)


def load_tls(environ: Mapping[str, str] = os.environ, *, listens: bool = False) -> Tls:
    """Load the user's own certificate if there is one, and with `listens` also its key. Raises ConfigError."""
    folder = Path(environ.get(CREDENTIALS, ""))
    certificate = read_credential("certificate", environ)
    key = read_credential("key", environ) if listens else b""
    if listens and bool(key) != bool(certificate):
        raise ConfigError(f"{CREDENTIALS}={str(folder)!r} needs both a certificate and its key; add the missing file")
    if not certificate:
        return Tls()
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate.decode("ascii"))
        if listens:
            server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.load_cert_chain(folder / "certificate", folder / "key", password=_no_password)
    except (ssl.SSLError, ValueError) as error:
        wanted = "certificate and matching key" if listens else "certificate"
        raise ConfigError(
            f"{CREDENTIALS}={str(folder)!r} has no {wanted} in PEM: {error}; see docs/guide/security.md"
        ) from error
    return Tls(certificate, key)


def _no_password() -> str:
    raise ValueError("it has a password, and nobody is there to type it")


def read_credential(name: str, environ: Mapping[str, str]) -> bytes:
    """Return a file from the folder in ATOLL_CREDENTIALS; empty if either is absent. Raises ConfigError."""
    folder = environ.get(CREDENTIALS)
    if not folder:
        return b""
    path = Path(folder, name)
    try:
        if not any(_has_entry(Path(folder, file_name)) for file_name in ("token", "certificate")):
            raise ConfigError(
                f"{CREDENTIALS}={folder!r} has no file named token or certificate; give a folder with them"
            )
        if not _has_entry(path):
            return b""
        if not has_file(path):
            raise ConfigError(f"{path} in {CREDENTIALS} is not a regular file; replace it with one")
        content = read_start(path, BYTES_MAX)
    except OSError as error:
        remedy = remedy_for(error, "make it readable")
        raise ConfigError(f"{path} in {CREDENTIALS} cannot be read: {error.strerror}; {remedy}") from error
    content = _without_byte_order_mark(content)
    if not content.strip():  # an empty file must not turn off authentication or encryption
        raise ConfigError(f"{path} in {CREDENTIALS} is empty; put the {name} into it")
    return content


def _has_entry(path: Path) -> bool:
    """Return whether the name exists, even as a broken link. Raises OSError, which must not turn off encryption."""
    try:
        path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def _without_byte_order_mark(content: bytes) -> bytes:
    """Return a text file as plain UTF-8. Windows editors add a mark, and PowerShell writes UTF-16."""
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16", errors="replace").encode()
    return content.removeprefix(codecs.BOM_UTF8)
