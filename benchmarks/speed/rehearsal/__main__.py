"""What would eight large sites do? Real shapes go through the real layout, shares, routes and state machines.

    python -m benchmarks.speed.rehearsal

It first measures the CPU costs of real agents and merges on this machine. Everything about a fleet follows from these
in virtual time, so it is a prediction: no cluster has run it. It assumes that the costs stay the same on many cores.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from itertools import product

import torch
from threadpoolctl import threadpool_limits

from atoll.common.allocator import tune_allocator
from atoll.method.bands import BAND_ROWS, estimate_band_cost
from atoll.protocol.config import RunConfig
from atoll.protocol.shared_memory import TRANSFER_PROCESSES_MAX
from atoll.tensors.layout import fragments_of, make_layout
from benchmarks.common import circumstances, write
from benchmarks.speed import agent, merge
from benchmarks.speed.rehearsal.fleet import SITES, Costs, Fleet
from benchmarks.speed.rehearsal.jobs import MODELS, SPLITS, holdings_of, tensors_of
from benchmarks.speed.rehearsal.site import CONFIG, Site

FLEETS = (("8B", 2, 32), ("30B", 2, 64), ("70B", 10, 64), ("70B", 2, 96))
"""Model, seconds per step, and shards."""
RANKS = (64, 512)


def measure_costs() -> Costs:
    """Time a real agent with a real syncer, and real merges of a layer of width 2,048."""
    moved = agent.measure(16, 200_000_000, 12.0)
    tune_allocator()  # these two as in the syncer
    threadpool_limits(1, "blas")
    specs = merge.layer(2048)
    times_ns = {}
    for rule in ("rda", "orthogonalize"):
        bench = merge.Bench(specs, 1, rule)
        payloads = [bench.payload(0)] * SITES
        began_ns = time.process_time_ns()
        bench.merge(bench.check(payloads), BAND_ROWS[-1])
        times_ns[rule] = time.process_time_ns() - began_ns
    return Costs(
        agent_ns=1e3 / moved["serial_million_per_s"],
        shard_ns=1e3 / moved["syncer"]["million_per_cpu_s"]["event_loop"],
        merge_ns=times_ns["rda"] / bench.values,
        work_ns=(times_ns["orthogonalize"] - times_ns["rda"])
        / estimate_band_cost(make_layout(specs, 1), BAND_ROWS[-1]).per_merge,
    )


@cache
def config_of(name: str) -> RunConfig:
    """Return the settings with the fragments of this model's first fleet."""
    shards = next(shards for model, _, shards in FLEETS if model == name)
    return replace(CONFIG, fragments=fragments_of(tensors_of(MODELS[name]), CONFIG.interval, shards))


def fleet_rows(costs: Costs) -> Iterator[dict[str, object]]:
    """Yield what each fleet does."""
    for name, step_s, shards in FLEETS:
        tensors = tensors_of(MODELS[name])
        layout = make_layout(tensors, fragments_of(tensors, CONFIG.interval, shards))
        found = Fleet(layout, costs, step_s, shards).rehearse()
        fast = Fleet(layout, Costs(costs.agent_ns, 0, 0, 0), step_s, TRANSFER_PROCESSES_MAX).settle()
        yield {
            "Model, step, shards": f"{name}, {step_s} s, {shards}",
            "Fragments": len(layout.fragments),
            "Interval": found.interval,
            "Interval with an infinitely fast syncer": fast.stretch * CONFIG.interval,
            "Rows per band": found.band_rows,
            "A site joins in": f"{found.join_s:.0f} s",
            "Pause after a lost shard": f"{found.pause_s:.0f} s",
            "Gbit/s each way (site, shard)": f"{found.site_bits_per_s / 1e9:.1f}, {found.shard_bits_per_s / 1e9:.1f}",
            "Load of the busiest thread (site, shard)": f"{found.agent_load:.0%}, {found.shard_load:.0%}",
            "Memory of a shard": f"{found.shard_bytes / 1e9:.0f} GB",
        }


def site_rows() -> Iterator[dict[str, object]]:
    """Yield what each job costs within its site."""
    for name, split, ranks in product(MODELS, SPLITS, RANKS):
        site = Site(holdings_of(MODELS[name], split, ranks), config_of(name))
        first, *others = site.copies_sent()
        yield {
            "Job": f"{name}, {split}, {ranks} ranks",
            "Copies sent by the first node": f"{first:.2f}",
            "By any other": f"{max(others):.2f}",
            "Sockets of rank 0": site.sockets()[0],
            "Python ms per step on rank 0, rank 1": ", ".join(f"{each:.0f}" for each in site.python_ms()),
            "Atoll's memory on the first node": f"{site.host_bytes() / 1e9:.0f} GB",
        }


def printed(rows: Iterator[dict[str, object]]) -> list[dict[str, object]]:
    """Print a table in Markdown as its rows arrive, and return them."""
    found: list[dict[str, object]] = []
    for row in rows:
        header = "" if found else f"\n| {' | '.join(row)} |\n{'|---' * len(row)}|\n"
        print(f"{header}| {' | '.join(map(str, row.values()))} |", flush=True)
        found.append(row)
    return found


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    torch.set_num_threads(1)
    costs = measure_costs()
    tables = {"fleets": printed(fleet_rows(costs)), "sites": printed(site_rows())}
    write("rehearsal", circumstances() | {"costs": costs._asdict()} | tables, quiet=True)


if __name__ == "__main__":
    main()
