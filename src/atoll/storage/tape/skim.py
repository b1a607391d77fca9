"""Reads a sample of a long tape, so that a page can show the run within a second."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from itertools import accumulate

import msgspec

from atoll.common.bucket import Location
from atoll.storage.tape.files import NEWEST_BYTES, decode_line, tape_files
from atoll.storage.tape.records import Record

_SLOT = re.compile(rb'\{"i":\d+,"kind":"(?:quorum|closed|slot)line","now_ns":\d+,"slot":(\d+)')
GOLDEN = 0.6180339887498949
"""Multiples of it are spread evenly over [0, 1) modulo 1, so a choice of slots by them favors no fragment."""
MIB = 1024 * 1024
SKIMMED_BYTES = 6 * MIB
"""Bytes of evenly spaced slots that `skim_tape` reads, besides the newest ones."""


def skim_tape(folder: Location) -> Iterator[Record]:
    """Yield the lines of evenly spaced slots, all of the newest slots, and all rare lines: a long run at a glance.

    Reports are cumulative, so the totals of learners are right. Sums over slots are not.
    """
    files = [folder / file.name for file in tape_files(folder)]
    sizes = [path.stat().st_size for path in files]
    share, newest = SKIMMED_BYTES / max(1, sum(sizes)), sum(sizes) - NEWEST_BYTES
    chosen, near = set[int](), True
    for path, before in zip(files, accumulate(sizes, initial=0), strict=False):
        with path.open("rb", buffering=MIB) as file:
            for line in file:
                if not near and (line.find(b'"report', 0, 40) > 0 or line.find(b'"agreement', 0, 40) > 0):
                    continue
                found = _SLOT.match(line)
                if found is not None:
                    slot = int(found[1])
                    if b'"quorum' in line[:40] and (slot * GOLDEN % 1 < share or before + file.tell() > newest):
                        chosen.add(slot)
                    near = slot in chosen
                    if not near:
                        continue
                with contextlib.suppress(msgspec.DecodeError):  # TapeReader reports damage
                    record = decode_line(line)[2]
                    if record is not None:
                        yield record
