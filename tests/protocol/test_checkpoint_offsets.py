"""The numbers of a loop's checkpoints tell a fork from its parent (R54)."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import example, given
from hypothesis import strategies as st

from atoll.protocol.checkpoint_offsets import offset_conflict, offset_of_fork
from atoll.protocol.config import RunConfig

FIRST = RunConfig(run_id="first", steps=24, fragments=8, interval=24)
HEADROOM = 5_000_000
STEPS = st.integers(0, 10**8)
LATER_STEPS = st.integers(0, HEADROOM - 1)


def fork_of(parent: RunConfig, highest_step: int, run_id: str) -> RunConfig:
    return replace(parent, run_id=run_id, checkpoint_offset=offset_of_fork(parent, highest_step, run_id))


@given(st.booleans(), STEPS, LATER_STEPS, STEPS, LATER_STEPS, st.integers(0, 999))
@example(False, HEADROOM - 1000, 2000, 0, 0, 37)  # This id picks the lowest offset.
def test_a_parent_and_its_fork__take_only_their_own_checkpoints(
    is_grandchild: bool, forked_at: int, parents_later: int, forks_highest: int, unreported: int, number: int
) -> None:
    parent = fork_of(FIRST, 0, "parent") if is_grandchild else FIRST
    fork = fork_of(parent, forked_at, f"run-{number}")
    of_parent = parent.checkpoint_offset + forked_at + parents_later
    of_fork = fork.checkpoint_offset + forks_highest + unreported
    assert offset_conflict(parent, forked_at, of_parent) is None
    assert offset_conflict(fork, forks_highest, of_fork) is None
    assert "give the script an empty folder" in offset_conflict(fork, forks_highest, of_parent)
    assert "give the script an empty folder" in offset_conflict(parent, forked_at + parents_later, of_fork)


def test_two_forks_of_one_run__rarely_take_each_others_checkpoints() -> None:
    first, *others = (fork_of(FIRST, 1000, f"run-{number}") for number in range(1000))
    taken = [fork for fork in others if offset_conflict(fork, 500, first.checkpoint_offset + 100) is None]
    assert len(taken) < 40
