"""Certificates that are no certificates, keys of others, and what people read when two sides differ."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from atoll.cli.syncer import access_of
from atoll.errors import ConfigError
from atoll.launcher.options import RunOptions
from atoll.protocol.tls import load_tls
from tests.ports import free_port_pair
from tests.tls import paths_of

CERT, KEY = "ATOLL_TLS_CERT", "ATOLL_TLS_KEY"


def test_tls__is_what_the_environment_says() -> None:
    run = paths_of("run")
    assert not load_tls({})
    assert not load_tls({CERT: "", KEY: ""}, listens=True)
    listens, learner = load_tls(run, listens=True), load_tls(run)
    assert (listens.certificate, learner.key) == (learner.certificate, b"")
    assert listens.key.startswith(b"-----BEGIN")
    assert "PRIVATE" not in repr(listens), "no secret in a log"


@pytest.mark.parametrize(
    ("environ", "listens", "words"),
    [
        ({KEY: "a.key"}, False, "ATOLL_TLS_KEY='a.key' is set and ATOLL_TLS_CERT is not"),
        ({CERT: paths_of("run")[CERT]}, True, "needs the certificate's key too"),
        ({CERT: paths_of("run")[KEY]}, False, "has no certificate in PEM"),
        ({CERT: "{tmp}/nothing"}, False, "cannot be read"),
        ({CERT: "{tmp}"}, False, "is not a regular file"),
        ({CERT: "{tmp}/bytes"}, False, "has no certificate in PEM"),
        ({CERT: "{tmp}/empty"}, False, "has no certificate in PEM"),
        ({**paths_of("run"), KEY: paths_of("other")[KEY]}, True, "is not the key of"),
        ({**paths_of("run"), KEY: "{tmp}/bytes"}, True, "is not the key of"),
    ],
)
def test_tls__that_cannot_work__is_one_line(tmp_path: Path, environ: dict[str, str], listens: bool, words: str) -> None:
    (tmp_path / "bytes").write_bytes(bytes(range(256)))
    (tmp_path / "empty").touch()
    there = {name: path.replace("{tmp}", str(tmp_path)) for name, path in environ.items()}
    with pytest.raises(ConfigError, match=re.escape(words)) as caught:
        load_tls(there, listens=listens)
    assert "\n" not in str(caught.value)


def test_a_token_without_a_certificate__is_warned_of_where_others_can_connect(monkeypatch, tmp_path, capsys) -> None:
    monkeypatch.setenv("ATOLL_TOKEN", "secret")
    assert access_of(RunOptions(), tmp_path, "127.0.0.1", 7700)[0].token == "secret"
    assert capsys.readouterr().err == ""
    access_of(RunOptions(), tmp_path, "0.0.0.0", 7700)[0]
    assert "neither traffic nor the token is encrypted" in capsys.readouterr().err
    monkeypatch.delenv("ATOLL_TOKEN")
    assert access_of(RunOptions(), tmp_path, "0.0.0.0", 7700)[0].tls
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("address", ["tunnel.org", "https://tunnel.org/atoll"])
def test_loopback__behind_a_tunnel__still_needs_ticket_and_tls(tmp_path, address: str) -> None:
    credentials, _ = access_of(RunOptions(address=address), tmp_path, "127.0.0.1", free_port_pair())
    assert all(credentials)


def test_url__with_a_readable_token_or_several_shards__is_refused(tmp_path, monkeypatch) -> None:
    with pytest.raises(ConfigError, match="cannot lead to several shards"):
        access_of(RunOptions(address="https://a.org", shards=2), tmp_path, "127.0.0.1", 7700)
    monkeypatch.setenv("ATOLL_TOKEN", "secret")
    with pytest.raises(ConfigError, match="could read ATOLL_TOKEN"):
        access_of(RunOptions(address="https://a.org"), tmp_path, "127.0.0.1", 7700)
