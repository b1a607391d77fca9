"""File descriptors that are reserved for the disk."""

from __future__ import annotations

import os

from atoll.syncer.open_files import RESERVE, DescriptorReserve


def count() -> int:
    """Open ones of this process."""
    return len(os.listdir("/proc/self/fd"))


def test_reserve__lent_to_two__is_taken_back_when_both_have_ended() -> None:
    reserve = DescriptorReserve()
    held = count()
    with reserve.lent():
        with reserve.lent():
            assert count() == held - RESERVE
        assert count() == held - RESERVE, "the other one still needs them"
    assert count() == held
    reserve.close()
    assert count() == held - RESERVE
