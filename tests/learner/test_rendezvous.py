"""Ranks that disagree: the error names the difference and the rank."""

from __future__ import annotations

import msgspec
import pytest
from torch import nn

from atoll.errors import ConfigError, JoinError
from atoll.learner.pytorch.ranks.messages import Failed
from atoll.learner.pytorch.ranks.rendezvous import RankInfo, check_agreement, check_parallel, counts_batch, group_of

CARD = RankInfo("here", model="3 tensors", optimizers="AdamW", options={"address": "a:1", "name": "x"})


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"model": "1 tensors"}, "rank 0 has a model of 3 tensors and rank 1 one of 1 tensors.*pipeline"),
        ({"optimizers": "SGD"}, "rank 0 trains with AdamW and rank 1 with SGD"),
        ({"options": {"address": "b:1"}}, "address='a:1' on rank 0 and 'b:1' on rank 1.*one_learner_per_rank=True"),
        ({"options": {"name": "y"}}, "name='x' on rank 0 and 'y' on rank 1"),
    ],
)
def test_two_cards_that_differ(other: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError, match=words) as error:
        check_agreement([CARD, msgspec.structs.replace(CARD, **other)])
    assert "\n" not in str(error.value)


def test_an_option_that_only_one_rank_sets__is_no_difference() -> None:
    check_agreement([CARD, msgspec.structs.replace(CARD, options={})])


def test_a_rank_that_cannot_join__ends_all_with_its_error() -> None:
    with pytest.raises(JoinError, match="no memory"):
        check_agreement([CARD, RankInfo("here", failed=Failed.of(JoinError("no memory")))])
    with pytest.raises(Exception, match=r"rank 1 of this learner failed \(MemoryError: gone\)"):
        check_agreement([CARD, RankInfo("here", failed=Failed.of(MemoryError("gone")))])


def test_fsdp1__is_refused_with_what_works() -> None:
    class FullyShardedDataParallel(nn.Module):
        """By its name: torch's needs a process group."""

    with pytest.raises(ConfigError, match=r"fully_shard \(FSDP2\)"):
        check_parallel(nn.Sequential(FullyShardedDataParallel()))


def test_without_a_process_group__there_are_no_ranks() -> None:
    assert group_of(None) is None
    assert counts_batch(nn.Linear(2, 2))
    with pytest.raises(ConfigError, match="not initialized"):
        group_of(object())
