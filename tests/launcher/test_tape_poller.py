"""A failed read for the console never ends the launcher, which would take its syncer and learners along."""

import errno
from unittest.mock import Mock

import pytest

from atoll.launcher.tape_poller import TapePoller


@pytest.mark.parametrize("bucket_interval_s", [None, 0.0], ids=["directory", "bucket"])
@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EAGAIN])
def test_a_failed_read__is_repeated_later(bucket_interval_s, code):
    read = Mock(side_effect=OSError(code, "the store fails"))
    poller = TapePoller(read, bucket_interval_s)
    poller.poll()
    poller.read_last_lines()
    assert read.call_count >= 2
