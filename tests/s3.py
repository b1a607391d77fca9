"""A real S3 server on loopback: MinIO from conda-forge."""

from __future__ import annotations

import contextlib
import secrets
import shutil
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from tests.ports import free_port
from tests.waiting import wait_for

PREFIX = Path(__file__).parent.parent / "build" / "s3"
BUCKET = "s3://runs"


def minio() -> str | None:
    """Return the program, which micromamba installs if necessary; None if that is missing too."""
    own = PREFIX / "bin" / "minio"
    if not (shutil.which("minio") or own.exists()) and shutil.which("micromamba"):
        subprocess.run(["micromamba", "create", "-qy", "-c", "conda-forge", "-p", PREFIX, "minio-server"], check=True)
    return shutil.which("minio") or shutil.which(own)


@contextlib.contextmanager
def s3_server(folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], dict[str, str]]]:
    """Yield the process, and the variables with which Atoll reaches BUCKET."""
    (folder / "runs").mkdir(parents=True)
    address, user, password = f"127.0.0.1:{free_port()}", secrets.token_hex(8), secrets.token_hex(16)
    own = {"MINIO_ROOT_USER": user, "MINIO_ROOT_PASSWORD": password, "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}

    def is_ready() -> bool:
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{address}/minio/health/cluster"):
            return True
        return False

    command = [str(minio()), "server", "--quiet", "--address", address, str(folder)]
    with subprocess.Popen(command, env=own | {"HOME": str(folder.parent)}, stderr=subprocess.DEVNULL) as server:
        try:
            wait_for(is_ready, "the S3 server", of=server)
            keys = {"AWS_ACCESS_KEY_ID": user, "AWS_SECRET_ACCESS_KEY": password, "AWS_REGION": "us-east-1"}
            yield server, keys | {"AWS_ENDPOINT": f"http://{address}"}
        finally:
            server.kill()
