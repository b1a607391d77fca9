"""Chooses the rows of a data set's fingerprint, so that the syncer can recognize a data set that has grown."""

from __future__ import annotations

from atoll.protocol.messages import FINGERPRINT_ROWS

WORD = 2**64


def fingerprint_rows(rows: int) -> list[int]:
    """Return random rows of a data set of this length. If rows are appended, each stays or moves to a new one."""
    return [_jump_hash((index + 1) * 0x9E3779B97F4A7C15 % WORD, rows) for index in range(FINGERPRINT_ROWS)]


def _jump_hash(key: int, buckets: int) -> int:
    """Jump consistent hash (Lamping and Veach, arXiv 1406.2294)."""
    bucket = following = 0
    while following < buckets:
        bucket = following
        key = (key * 2862933555777941757 + 1) % WORD
        following = ((bucket + 1) << 31) // ((key >> 33) + 1)
    return bucket
