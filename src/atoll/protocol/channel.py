"""Parses addresses, loads and sends the token, and holds the gRPC settings that all processes share."""

import contextlib
import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from atoll.errors import ConfigError
from atoll.protocol.tls import CREDENTIALS, read_credential

KIB = 1024
ADDRESSES_MAX = 16
MIB = 1024 * KIB
CHUNK_BYTES_MIN = 4 * KIB
CHUNK_BYTES_MAX = 2 * MIB
CONTROL_BYTES_MAX = 16 * MIB
"""Enough for a Hello with 100,000 tensors of usual names (protocol/wire_limits.py)."""
BULK_BYTES_MAX = CHUNK_BYTES_MAX + 256 * KIB
TOKEN_LENGTH_MAX = 4096
UNREACHABLE_MS = 10_000
"""A connection ends if the peer's kernel acknowledges no data for this long. gRPC makes it the TCP_USER_TIMEOUT."""
FROZEN_MS = 20_000
"""It also ends if the peer's process answers no ping for this long."""
AUTHORIZATION = "authorization"
PORT_MAX = 65_535
PORT = re.compile(r"[0-9]{1,5}")
HOST = re.compile(r"[\w.:%-]+")
URL = re.compile(r"https?://[\w.:/?&=%~+\[\]-]{1,290}", re.ASCII)

CONTROL = "atoll.Control"
BULK = "atoll.Bulk"
"""The two services. They share a port, but never a connection."""

LOOPBACK = "127.0.0.1"
SHARD_PREFIX = "atoll-shard-"
"""A connection names its shard with this prefix and a number, in a CONNECT request or as a WebSocket subprotocol."""
SHARD_CONNECTED = b"HTTP/1.1 200 OK\r\n\r\n"
"""The answer to such a CONNECT request."""
SYNCER_ADDRESS = "syncer"
"""Stands for the address at which a client has reached the syncer, which differs between clients."""

Options = tuple[tuple[str, int | str], ...]


def _options(message_bytes_max: int, ping_interval_ms: int = 10_000) -> Options:
    return (
        ("grpc.max_receive_message_length", message_bytes_max),
        ("grpc.max_send_message_length", message_bytes_max),
        # Pings find a peer that has vanished, and keep connections alive in routers and proxies.
        ("grpc.keepalive_time_ms", ping_interval_ms),
        ("grpc.keepalive_timeout_ms", UNREACHABLE_MS),
        ("grpc.http2.ping_timeout_ms", FROZEN_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
        # A short backoff lets a channel reconnect within seconds after a long outage.
        ("grpc.initial_reconnect_backoff_ms", 200),
        ("grpc.max_reconnect_backoff_ms", 5_000),
        # Without this option, two channels to one target share a TCP connection.
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),  # network/route.py chooses between the proxy and a direct connection
    )


CONTROL_OPTIONS = _options(CONTROL_BYTES_MAX)
AGENT_CONTROL_OPTIONS = _options(CONTROL_BYTES_MAX, ping_interval_ms=2_000)
"""Options with frequent pings, so that all learners notice a silent syncer at nearly the same time. A standby waits
only a few seconds for learners that hold the newest model, so a late one could lose the last merge (R12)."""
BULK_OPTIONS = _options(BULK_BYTES_MAX)
SERVER_OPTIONS: Options = (
    # Two syncers must not share a port: the second one would receive half of the learners.
    ("grpc.so_reuseport", 0),
    ("grpc.http2.max_ping_strikes", 0),
    # Atoll needs one call per connection. A stranger who never reads the refusals could otherwise pile up thousands.
    ("grpc.max_concurrent_streams", 4),
    # Idle connections occupy descriptors, so a peer must start HTTP/2, and then a call, within these times. Learners
    # always have a stream open on each connection.
    ("grpc.server_handshake_timeout_ms", 10_000),
    ("grpc.max_connection_idle_ms", 10_000),
)


def check_text(name: str, address: object) -> None:
    """Raise ConfigError if an address is not a string."""
    if not isinstance(address, str):
        raise ConfigError(f"{name}={address!r:.60} must be text like 127.0.0.1:7700")


def parse_address(text: str, name: str = "address") -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into (host, port). Raises ConfigError, which mentions the option `name`."""
    check_text(name, text)
    host, colon, port = text.rpartition(":")
    has_brackets = host.startswith("[") and host.endswith("]")
    if has_brackets:
        host = host[1:-1]
    is_host_valid = HOST.fullmatch(host) and (has_brackets or ":" not in host)
    is_port_valid = PORT.fullmatch(port) and int(port) <= PORT_MAX
    if not (colon and is_host_valid and is_port_valid):
        raise ConfigError(f"{name}={text[:120]!r} must be HOST:PORT, such as 127.0.0.1:7700 or [::1]:7700")
    return host, int(port)


def is_url(address: str) -> bool:
    """Whether a syncer at this address is reached inside WebSocket."""
    return "://" in address


def websocket_port(port: int) -> int:
    """Return the WebSocket port of a syncer that listens at `port`."""
    return port + 1


def parse_target(address: str, name: str = "address") -> tuple[str, int]:
    """Return the host and port to connect to for `HOST:PORT` or `https://HOST/PATH`. Raises ConfigError."""
    check_text(name, address)
    return parse_url(address, name) if is_url(address) else parse_address(address, name)


def addresses_in(text: str) -> list[str]:
    """Split the comma-separated addresses of a syncer and its standbys. Raises ConfigError if there are too many."""
    addresses = list(dict.fromkeys(address.strip() for address in text.split(",")))
    if len(addresses) > ADDRESSES_MAX:
        raise ConfigError(f"address lists {len(addresses)} places; give at most {ADDRESSES_MAX}")
    return addresses


def parse_url(address: str, name: str = "address") -> tuple[str, int]:
    """Return the host and port of a URL. Raises ConfigError."""
    if "@" in address:
        raise ConfigError(f"{name} must be a URL without a user or password; the join ticket authenticates learners")
    with contextlib.suppress(ValueError):
        url = urlsplit(address)
        if URL.fullmatch(address) and url.hostname and url.port != 0:
            default_port = 443 if url.scheme == "https" else 80
            return url.hostname, default_port if url.port is None else url.port
    raise ConfigError(f"{name}={address[:120]!r} must be HOST:PORT, or a URL such as https://example.org/atoll")


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def shard_name(shard: int) -> str:
    """Return the name with which a connection asks for a shard."""
    return f"{SHARD_PREFIX}{shard}"


def shard_target(shard: int) -> str:
    """Return the target of a CONNECT request for a shard. The syntax requires a port, which has no meaning."""
    return format_address(shard_name(shard), 1)


def is_loopback(host: str) -> bool:
    """Whether only this machine can connect."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def unreachable_remedy(host: str) -> str:
    """Return what to check if no syncer answers at `host`."""
    remedy = "unless the run is over, check that the syncer is running and that its port is open or forwarded"
    if is_loopback(host):
        remedy += f". {host} is this machine; if the syncer is on another, restart it with --address HOST"
    elif _is_private(host):
        remedy += f". {host} is a private address; for sites in other networks, restart the syncer with --address HOST"
    else:
        return f"{remedy} (docs/guide/networks.md)"
    return f"{remedy}, and copy its new ticket (docs/guide/networks.md)"


def _is_private(host: str) -> bool:
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:  # It is a name.
        return False


def load_token(environ: Mapping[str, str] = os.environ) -> str:
    """Return the token in ATOLL_CREDENTIALS; empty if there is none. Raises ConfigError if it cannot be sent."""
    token = read_credential("token", environ).decode(errors="replace").strip()
    if len(token) > TOKEN_LENGTH_MAX or not token.isascii() or not token.isprintable():
        raise ConfigError(f"the token must be one line of at most {TOKEN_LENGTH_MAX} printable ASCII characters")
    return token


def check_listening(host: str, token: str) -> None:
    """Raise ConfigError if other machines could connect and no token is set."""
    if not token and not is_loopback(host):
        raise ConfigError(f"listening on {host} needs a token; set {CREDENTIALS} to a folder with one")


def credentials_of(token: str) -> tuple[tuple[str, str], ...]:
    """Return the gRPC metadata that carries the token."""
    return ((AUTHORIZATION, f"Bearer {token}"),) if token else ()


def token_in(metadata: Sequence[tuple[str, str | bytes]] | None) -> str:
    """Return the token that a call carries; empty if it has none."""
    given = next((value for key, value in metadata or () if key == AUTHORIZATION), "")
    if isinstance(given, str) and given.startswith("Bearer "):
        return given.removeprefix("Bearer ")
    return ""
