"""Which batches of a stream the sites compare."""

import pytest

from atoll.learner.pytorch.data.numbered_stream import WINDOW_BATCHES, begins_window


def beginnings(pass_length):
    return {number for number in range(2000) if begins_window(number, pass_length)}


@pytest.mark.parametrize("pass_length", [20, 31, 225, 1024, 1100])
def test_second_pass__is_compared_from_its_first_batch__and_hides_no_regular_window(pass_length) -> None:
    assert beginnings(pass_length) >= beginnings(0) | {pass_length}


@pytest.mark.parametrize(("ours", "theirs"), [(20, 24), (1030, 1035), (1100, 1102)])
def test_streams_of_nearly_equal_length__share_a_window_right_after_their_end(ours, theirs) -> None:
    assert beginnings(ours) & beginnings(theirs) & set(range(theirs, theirs + WINDOW_BATCHES))
