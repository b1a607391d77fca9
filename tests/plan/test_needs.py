"""The limits of agent and syncer, and the memory that a plan states."""

from __future__ import annotations

import pytest

from atoll.cli.main import main
from atoll.plan import measured
from atoll.plan.needs import Needs, needs
from atoll.plan.predict import Impossible, predict
from atoll.plan.recommend import AGENT, MERGING, Setup, setup
from atoll.plan.sites import Sites, read
from atoll.protocol.config import SHARDS_MAX, RunConfig
from atoll.protocol.shared_memory import plan_of
from atoll.tensors.layout import TensorSpec, make_layout
from benchmarks.speed import scaling
from tests.plan.test_plan import SMALL, Said, sites


@pytest.fixture
def _round_rates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the expected values independent of new measurements."""
    monkeypatch.setattr(measured, "AGENT_PLAIN_PARAMETERS_PER_S", 200e6)
    monkeypatch.setattr(measured, "AGENT_QUANTIZED_PARAMETERS_PER_S", 50e6)
    monkeypatch.setattr(measured, "SHARD_BYTES_PER_S", 100e6)


round_rates = pytest.mark.usefixtures("_round_rates")


def clusters(*changes: str) -> Sites:
    """Return four learners of 64 chips with 7B parameters and steps of 2 s."""
    return sites(read("four-clusters")[1], *changes)


def planned(described: Sites) -> tuple[Setup, Needs]:
    chosen = setup(described)
    return chosen, needs(described, chosen)


@round_rates
@pytest.mark.parametrize(("bits", "interval"), [(16, 48), (2, 120)])
def test_the_interval_is_the_shortest_that_the_agent_allows(bits: int, interval: int) -> None:
    """A round takes the agent 35 s, or 140 s if it quantizes. At 70% load, that is 25 or 100 steps."""
    chosen = setup(clusters(f"run.bits={bits}"))
    assert chosen.interval == interval
    assert not chosen.adapts
    assert next(c.reason for c in chosen.choices if c.name == "interval").startswith(f"{AGENT} allows no shorter")


@round_rates
def test_rates_and_shards() -> None:
    chosen, found = planned(clusters())
    assert found.agent_bytes_per_s == pytest.approx(28e9 / 96)
    assert chosen.shards == 9
    assert found.shard_bytes_per_s == pytest.approx(4 * 14e9 / 96 / 9)
    assert [limit.what for limit in found.limits[:2]] == [MERGING, AGENT]
    assert found.limits[0].default_load == pytest.approx(4 * 14e9 / 48 / 100e6)
    assert max(limit.planned_load for limit in found.limits) <= 0.7


@round_rates
def test_a_syncer_that_cannot_grow__lengthens_the_interval() -> None:
    chosen = setup(clusters("syncer.speed=200MB/s"))
    assert (chosen.interval, chosen.shards) == (216, 2)


@round_rates
def test_shards_never_exceed_what_a_syncer_accepts() -> None:
    assert setup(clusters("model.batch=10k", "run.interval=24")).shards == SHARDS_MAX


@round_rates
def test_a_thin_link_is_the_first_limit() -> None:
    assert planned(sites(SMALL, "sites.b.link=5Mbit/s"))[1].limits[0].what == "the link of b"


@round_rates
def test_an_overloaded_agent_misses_slots() -> None:
    plan = predict(clusters("run.interval=24", "model.batch=1.4M"))
    assert [link.arrives for link in plan.links] == pytest.approx([0.5] * 4, abs=0.01)
    with pytest.raises(Impossible, match=r"agent carries only .* a larger batch"):
        predict(clusters("run.interval=24", "model.batch=100k", *(f"sites.{s.site}.link=1Tbit/s" for s in plan.links)))


def test_memory_of_one_machine__is_the_shared_memory_and_that_of_its_ranks() -> None:
    layout = make_layout([TensorSpec(f"t{i}", (1000, 4000), "float32") for i in range(24)], 24)
    shared_bytes = plan_of(layout, RunConfig(run_id="r", steps=24, fragments=24, interval=24)).total_bytes
    _, found = planned(sites(SMALL, "model.parameters=96M"))
    assert found.first_machine_bytes == pytest.approx(shared_bytes + 4.7 * layout.size, rel=0.001)
    assert found.other_machine_bytes == 0


def test_memory_of_several_machines() -> None:
    plain, quantized = (planned(clusters(f"run.bits={bits}"))[1] for bits in (16, 4))
    assert plain.first_machine_bytes == pytest.approx(7e9 * (2 + 16 / 24 + 4.7 / 8))
    assert plain.other_machine_bytes == pytest.approx(7e9 * 4.7 / 8)
    assert quantized.first_machine_bytes - plain.first_machine_bytes == pytest.approx(7e9 * (2 + 4.1 / 8))
    assert plain.syncer_disk_bytes == 7e9 * 24


@round_rates
def test_command__shows_limits_only_if_one_is_reached(capsys: Said, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("atoll.cli.plan.worse", lambda sites, plan: [])  # saves three simulations
    assert main(["plan", "two-gpus"]) == 0
    assert "Limits" not in capsys.readouterr().out
    assert main(["plan", "four-clusters"]) == 0
    printed = capsys.readouterr().out
    assert "The first limit is merging at the syncer: it needs more shards.\n  Then comes a learner's agent" in printed
    assert "--interval 48 " in printed
    assert "--shards 9\n  atoll shard " in printed


def test_the_scaling_page_is_current() -> None:
    page = scaling.PAGE.read_text()
    assert page == scaling.updated(page), "run python -m benchmarks.speed.scaling"
