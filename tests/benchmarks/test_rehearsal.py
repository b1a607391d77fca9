"""Bytes and sockets at real size."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace

import pytest

from atoll.learner.ranks.routes import busiest_values, routes_of
from atoll.learner.ranks.union import assign_roles
from atoll.policy.link_fit import LinkFit
from atoll.protocol.messages import LinkSpeed
from atoll.storage.tape.records import ProblemsLine
from atoll.tensors.layout import fragments_of, make_layout
from atoll.tensors.shard_parts import parts_of, shares_of
from benchmarks.speed.rehearsal.costs import Costs, calibrated_costs, frozen_costs
from benchmarks.speed.rehearsal.fleet import Fleet
from benchmarks.speed.rehearsal.jobs import MODELS, holdings_of, tensors_of
from benchmarks.speed.rehearsal.load import Job
from benchmarks.speed.rehearsal.site import CONFIG, Site


def site_of(split: str, ranks: int) -> Site:
    """With 4 of the layers of the 8B model: all layers are split alike."""
    return Site(holdings_of(MODELS["8B"]._replace(layers=4), split, ranks), CONFIG)


def test_models__have_their_real_sizes() -> None:
    sizes = {name: round(sum(spec.size for spec in tensors_of(model)) / 1e9, 1) for name, model in MODELS.items()}
    assert sizes == {"1B": 1.1, "8B": 8.0, "30B": 30.5, "70B": 70.6}


@pytest.mark.parametrize("ranks", [64, 512])
def test_hsdp__first_node_sends_one_copy__and_no_other_more_than_two(ranks: int) -> None:
    site = site_of("HSDP", ranks)
    (first, *others) = site.copies_sent()
    sockets = site.sockets()
    assert (first, max(others), site.copies_sent(quantized=True)[0]) == (1, 2, 2)
    assert first + sum(others) == ranks // 8 - 1, "each of the other nodes receives one copy"
    assert (sockets[0], max(sockets[1:])) == (0, 3)


@pytest.mark.parametrize(("split", "copies"), [("FSDP2", 3), ("HSDP", 4)])
def test_the_busiest_node__moves_as_many_copies_as_the_guide_assumes(split: str, copies: int) -> None:
    blocks = [role.blocks for role in assign_roles(holdings_of(MODELS["1B"], split, 128))]
    machines = [str(rank // 8) for rank in range(128)]
    values = busiest_values(routes_of(blocks, machines), blocks, machines, is_quantized=True)
    assert values == pytest.approx(copies * sum(spec.size for spec in tensors_of(MODELS["1B"])), rel=0.07)


@pytest.mark.parametrize("split", ["FSDP2", "pipeline"])
def test_sharded_job__spreads_its_sockets_over_the_first_node(split: str) -> None:
    site = site_of(split, 512)
    assert 0.9 < site.copies_sent()[0] < 1
    assert site.sockets()[:9] == [0, *[504 // 7] * 7, 1]


@pytest.mark.parametrize(
    ("name", "shards", "plain", "quantized"),
    [
        ("8B", 1, 24, 24),
        ("8B", 8, 24, 24),
        ("8B", 16, 12, 12),
        ("8B", 32, 6, 12),
        ("8B", 128, 6, 6),
        ("70B", 256, 12, 12),
    ],
)
def test_many_shards__get_larger_fragments__within_limits(name: str, shards: int, plain: int, quantized: int) -> None:
    tensors = tensors_of(MODELS[name])
    assert fragments_of(tensors, CONFIG.interval, shards, may_quantize=False) == plain
    assert fragments_of(tensors, CONFIG.interval, shards, may_quantize=True) == quantized


@pytest.mark.parametrize("fragments", [12, 24])
def test_70b__is_divided_evenly_among_64_shards(fragments: int) -> None:
    assert max(shares_of(parts_of(make_layout(tensors_of(MODELS["70B"]), fragments), 64))) < 1.1 / 64


@pytest.mark.parametrize(("shards", "gbit_per_s", "bits"), [(16, 2.5, 4), (16, 10, 16), (1, 2.5, 16)])
def test_8b__is_quantized_if_coding_is_faster_than_its_link(shards: int, gbit_per_s: float, bits: int) -> None:
    fit = LinkFit.of(replace(CONFIG, shards=shards), make_layout(tensors_of(MODELS["8B"]), CONFIG.fragments))
    assert fit.upload_bits(LinkSpeed(int(gbit_per_s * 1e9 / 8)), round_ns=48e9) == bits


@pytest.mark.slow
@pytest.mark.parametrize("job", [Job("8B", 2, 8, 1, 128, 256), Job("70B", 10, 8, 4, 96, 512)], ids=str)
def test_eight_sites__keep_their_interval__on_the_documented_machines(job: Job) -> None:
    fleet = Fleet(job, frozen_costs())
    fleet.settle()
    assert fleet.traffic.stretch == 1
    assert fleet.traffic.band_rows >= 512
    assert fleet.memory_bytes() < job.memory_gb * 1e9


@pytest.mark.slow
@pytest.mark.parametrize(("job", "width"), [(Job("1B", 2, 8, 1, 16, 64), 2048), (Job("8B", 2, 8, 1, 128, 256), 4096)])
def test_steps_of_two_seconds__allow_whole_matrices__also_on_slower_cores(job: Job, width: int) -> None:
    fleet = Fleet(job._replace(bits=4), calibrated_costs().scaled(1.25))
    fleet.settle()
    assert (fleet.traffic.stretch, fleet.traffic.band_rows) == (1, width)
    assert fleet.memory_bytes() < job.memory_gb * 1e9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("job", "costs"),
    [
        (Job("70B", 10, 8, 4, 96, 512), frozen_costs),
        (Job("8B", 2, 8, 1, 128, 256), frozen_costs),
        (Job("1B", 2, 8, 1, 16, 64, bits=4), calibrated_costs),
        (Job("8B", 2, 8, 1, 128, 256, bits=4), calibrated_costs),
        (Job("8B", 2, 8, 1, 128, 256, bits=4, link_gbit_per_s=1), calibrated_costs),
    ],
)
def test_eight_sites__take_part_every_24_steps(job: Job, costs: Callable[[], Costs]) -> None:
    fleet = Fleet(job, costs())
    fleet.settle()
    assert fleet.traffic.stretch == 1
    assert fleet.participation() > 0.95


@pytest.fixture(scope="module")
def small_and_advised() -> tuple[Fleet, Fleet]:
    """Rehearse a job on too few cores, and then on as many as its syncer asks for."""
    job = Job("1B", 1, sites=8, machines=1, cores=4, memory_gb=64)
    small = Fleet(job, frozen_costs())
    small.settle()
    [problem] = small.records(ProblemsLine)[-1].problems
    [cores] = re.findall(r"about (\d+) cores instead of 4", problem.remedy)
    advised = Fleet(job._replace(cores=int(cores)), frozen_costs())
    advised.settle()
    return small, advised


@pytest.mark.slow
def test_a_small_machine__lengthens_the_interval__and_asks_for_cores_that_help(small_and_advised) -> None:
    small, advised = small_and_advised
    assert small.traffic.stretch > 1
    assert advised.traffic.stretch < small.traffic.stretch


@pytest.mark.slow
def test_the_advised_cores__restore_the_interval(small_and_advised) -> None:
    _, advised = small_and_advised
    assert advised.traffic.stretch == 1
