"""Received byte ranges, compared with a set."""

from __future__ import annotations

import itertools

from hypothesis import given
from hypothesis import strategies as st

from atoll.common.byte_intervals import ByteIntervals

SIZE = 24
SPANS = st.tuples(st.integers(0, SIZE - 1), st.integers(1, SIZE)).map(lambda s: (s[0], min(SIZE, s[0] + s[1])))


@given(st.lists(st.tuples(st.booleans(), SPANS), max_size=12), SPANS)
def test_cover__is_the_set_of_what_was_added_and_not_removed(changes, looked_at) -> None:
    cover = ByteIntervals()
    truth = set[int]()
    for adds, (start, stop) in changes:
        if adds:
            cover.add(start, stop)
            truth |= set(range(start, stop))
        else:
            cover.remove(start, stop)
            truth -= set(range(start, stop))
        runs = sum(i in truth and i - 1 not in truth for i in range(SIZE))
        assert len(cover) == runs, "intervals that touch are one"
        assert cover.prefix == next(i for i in range(SIZE + 1) if i not in truth)
    start, stop = looked_at
    assert cover.has(start, stop) == truth.issuperset(range(start, stop))
    gaps = list(cover.gaps(start, stop))
    assert {i for gap in gaps for i in range(*gap)} == set(range(start, stop)) - truth
    assert all(a < b for a, b in gaps)
    assert all(one[1] < two[0] for one, two in itertools.pairwise(gaps))
