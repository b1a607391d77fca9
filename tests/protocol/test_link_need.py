"""What a run needs from a link, and settings for a thin one."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.plan.simulator.specs import MS, S
from atoll.protocol.config import RunConfig
from atoll.protocol.link_need import needed_bytes_per_s, slow_link
from atoll.tensors.layout import TensorSpec, make_layout
from tests.monitor.worlds import equal
from tests.simulation.world import World

LAYOUT = make_layout(tuple(TensorSpec(f"w{i}", (100_000,), "float32") for i in range(4)), 4)
CONFIG = RunConfig(run_id="r", steps=960, fragments=4, interval=24)


def test_need__is_the_model_once_a_round() -> None:
    assert needed_bytes_per_s(CONFIG, LAYOUT, 250 * MS) == pytest.approx(2 * 400_000)


def test_fast_link__is_no_problem() -> None:
    assert slow_link(790_000, CONFIG, LAYOUT, 250 * MS) is None


@given(share=st.floats(0.001, 0.89), codec=st.sampled_from(["none", "int4"]))
def test_slow_link__recommends_fewer_bits__never_a_longer_interval(share: float, codec: str) -> None:
    config = replace(CONFIG, codec=codec)
    bytes_per_s = share * needed_bytes_per_s(config, LAYOUT, 250 * MS)
    told = slow_link(bytes_per_s, config, LAYOUT, 250 * MS)
    assert told is not None
    assert f"about {share:.0%} of the merges" in told
    assert re.findall("`([^`]+)`", told) == ["--codec int4"] * (codec == "none")


def test_learner__with_a_thin_uplink__knows_it__and_others_do_not() -> None:
    learners = equal(3)
    made = World(seed=3, learners=learners, fragments=4, interval=8, steps=400)
    size_bytes, round_s = sum(made.fragment_bytes), 0.8
    learners[2] = replace(learners[2], up_bytes_per_s=size_bytes / round_s / 4)
    made = World(seed=3, learners=learners, fragments=4, interval=8, steps=400)
    made.run_until(lambda: made.clock.now_ns > 20 * S, limit_s=60)
    told = {}
    for name, agent in made.agents.items():
        bytes_per_s, slot_interval_ns = agent.learner.core.uplink
        assert bytes_per_s is not None
        told[name] = slow_link(bytes_per_s, made.config, made.layout, slot_interval_ns)
        assert (agent.learner.core.merged_share < 0.8) == (name == "l2")
    assert told["l0"] is told["l1"] is None
    assert told["l2"] is not None
