"""Shards in processes of their own, from the syncer's side (R21)."""

from __future__ import annotations

import pytest

from atoll.syncer.serving.remote_shards import _address_for_learners


@pytest.mark.parametrize(
    ("peer", "told", "reached"),
    [
        ("ipv4:10.0.0.7:51234", ":7801", "10.0.0.7:7801"),
        ("ipv6:%5Bfd00::7%5D:51234", ":7801", "[fd00::7]:7801"),
        ("ipv4:127.0.0.1:51234", ":7801", ":7801"),
        ("ipv4:10.0.0.7:51234", "shard.example:80", "shard.example:80"),
    ],
)
def test_shard_that_names_no_host__is_reached_where_it_came_from(peer: str, told: str, reached: str) -> None:
    """Of this machine: at the host at which a learner reaches the syncer. `--advertise` wins."""
    assert _address_for_learners(peer, told) == reached
