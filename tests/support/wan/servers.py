"""Standard software between learner and syncer: Debian's nginx-light, tinyproxy-bin and openssh-server."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from atoll.testing.waiting import wait_for
from tests.support.paths import ROOT
from tests.support.wan.links import Machine

PAGE = ROOT / "docs/guide/networks.md"
PASSWORD = "open-sesame"


def wait_for_port(machine: Machine, port: int) -> None:
    wait_for(lambda: machine.run(f"ss -Hltn sport = {port}"), f"a server at port {port}", deadline_s=30)


def documented_location() -> str:
    """Return nginx's `location` block from the docs."""
    [location] = re.findall(r"```nginx\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return location


def nginx(machine: Machine, folder: Path) -> dict[str, str]:
    """Serve https://ADDRESS/atoll with the configuration in the docs. Returns the environment that trusts it."""
    machine.run(
        f"cd {folder}; openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=web "
        f"-addext subjectAltName=IP:{machine.address} -keyout web.key -out web.crt 2> /dev/null"
    )
    location = documented_location()
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; pid nginx.pid; error_log nginx.log; events {} http { access_log off; "
        f"server {{ listen 443 ssl; ssl_certificate web.crt; ssl_certificate_key web.key; {location} }} }}"
    )
    machine.start("nginx", "-p", folder, "-c", "nginx.conf")
    wait_for_port(machine, 443)
    return {"SSL_CERT_FILE": str(folder / "web.crt")}


def tinyproxy(machine: Machine, folder: Path, allowed_port: int) -> tuple[dict[str, str], subprocess.Popen[str]]:
    """Start a proxy with a password. Returns the environment that uses it, and its process."""
    (folder / "proxy.conf").write_text(f"Port 3128\nBasicAuth ada {PASSWORD}\nConnectPort {allowed_port}\n")
    with (folder / "proxy.log").open("a") as log:
        process = machine.start("tinyproxy", "-d", "-c", folder / "proxy.conf", stdout=log)
    wait_for_port(machine, 3128)
    return {"https_proxy": f"http://ada:{PASSWORD}@{machine.address}:3128"}, process


def reverse_tunnel(client: Machine, server: Machine, folder: Path, host: str, port: int) -> None:
    """Run `ssh -R`, so that `host` and `port` of the server lead to the same port on the client's loopback."""
    key = folder / "ssh_key"
    server.run(f"mkdir -p /run/sshd; ssh-keygen -q -t ed25519 -N '' -f {key}")
    (folder / "sshd.conf").write_text(
        f"HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile none\nGatewayPorts clientspecified\n"
    )
    server.start(shutil.which("sshd"), "-D", "-f", folder / "sshd.conf", "-E", folder / "sshd.log")
    wait_for_port(server, 22)
    trust = ("-F", "none", "-i", key, "-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null")
    client.start(
        "ssh", "-qN", "-o", "ExitOnForwardFailure=yes", *trust, "-R", f"{host}:{port}:127.0.0.1:{port}", server.address
    )
    wait_for_port(server, port)


def drop(machine: Machine, packets: str) -> None:
    """Let a firewall drop these incoming packets."""
    chain = "type filter hook input priority 0"
    machine.run(f"nft 'table ip firewall {{ chain input {{ {chain}; {packets} drop; }}; }}'")
