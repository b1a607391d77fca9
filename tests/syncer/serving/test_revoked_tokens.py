"""An I/O error neither brings a revoked token back nor ends a site's ticket."""

import errno
import os
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest

from atoll.protocol.ticket import TICKET_FILE
from atoll.storage.directory import site_tickets
from atoll.storage.directory.site_tickets import SiteTicket, TicketState, digest_of, mark_revoked
from atoll.syncer.serving.credentials import credentials_of, write_ticket

TOKEN = "the-owners-own-token-of-some-length"
BERLIN = SiteTicket("berlin", digest_of("berlin's token"), read_only=False, expires_s=2e9, state=TicketState.VALID)


@contextmanager
def failing(name):
    """Let every `stat` of a path with this part fail, as on a disk or an NFS mount with errors."""
    stat = os.stat

    def broken(path, **options):
        if name in str(path).split("/"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, **options)

    with patch("os.stat", broken):
        yield


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A run whose ticket has the revoked token of ATOLL_CREDENTIALS."""
    (tmp_path / "token").write_text(TOKEN)
    monkeypatch.setenv("ATOLL_CREDENTIALS", str(tmp_path))
    path = tmp_path / "run"
    path.mkdir()
    write_ticket(path, "first", "127.0.0.1:7700", credentials_of(path))
    mark_revoked(path, digest_of(TOKEN))
    return path


def test_an_error__does_not_hide_a_revocation(run) -> None:
    with failing("sites"), pytest.raises(OSError, match="Input/output"):
        credentials_of(run)


@pytest.mark.parametrize("has_ticket", [True, False], ids=["revoking was interrupted", "the run was reopened"])
def test_a_revoked_token__is_replaced__if_the_ticket_has_no_other(run, has_ticket) -> None:
    if not has_ticket:
        (run / TICKET_FILE).unlink()
    assert credentials_of(run).token not in ("", TOKEN)


def test_an_error__does_not_replace_the_runs_certificate(tmp_path) -> None:
    write_ticket(tmp_path, "first", "127.0.0.1:7700", credentials_of(tmp_path))
    [key] = (path.name for path in tmp_path.iterdir() if "key" in path.name)
    with failing(key), pytest.raises(OSError, match="Input/output"):
        credentials_of(tmp_path)


def test_an_error__does_not_end_a_sites_ticket(tmp_path) -> None:
    site_tickets.write_site_ticket(tmp_path, BERLIN)
    known = replace(BERLIN, expires_s=1.9e9)
    with failing("sites"):
        assert site_tickets.read_site_ticket(tmp_path, "berlin", 0, known) == known
        assert site_tickets.read_site_tickets(tmp_path, 0, {"berlin": known}) == (known,)
    unlistable = patch("os.scandir", side_effect=OSError(errno.EIO, os.strerror(errno.EIO)))
    with unlistable, pytest.raises(OSError, match="Input/output"):
        site_tickets.read_site_tickets(tmp_path, 0, {"berlin": known})
