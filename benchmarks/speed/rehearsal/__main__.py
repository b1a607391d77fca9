"""Which syncer does a large job need? Real shapes go through the real layout, placement, routes and state machines.

    python -m benchmarks.speed.rehearsal
    python -m benchmarks.speed.rehearsal --job 8B 2 8 1 128 256 --bits 4 --link 1

Everything follows in virtual time from the CPU costs in costs.json, so it is a prediction: no cluster has run it. It
assumes that those costs stay the same on many cores.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from itertools import product

from atoll.protocol.config import downloads_max_of
from atoll.tensors.bits import PLAIN
from benchmarks.common import circumstances, print_table, write
from benchmarks.conditions import delay_cells
from benchmarks.speed.rehearsal.costs import Costs, calibrated_costs
from benchmarks.speed.rehearsal.fleet import Fleet
from benchmarks.speed.rehearsal.jobs import MODELS, SPLITS, holdings_of
from benchmarks.speed.rehearsal.load import Job, default_layout
from benchmarks.speed.rehearsal.site import CONFIG, Site

JOBS = (
    Job("1B", 2, sites=2, machines=1, cores=8, memory_gb=32),
    Job("1B", 2, sites=8, machines=1, cores=16, memory_gb=64),
    Job("8B", 2, sites=2, machines=1, cores=96, memory_gb=256),
    Job("8B", 2, sites=8, machines=1, cores=64, memory_gb=256),
    Job("8B", 2, sites=8, machines=1, cores=96, memory_gb=256),
    Job("8B", 1.2, sites=3, machines=1, cores=128, memory_gb=256),
    Job("8B", 1.2, sites=3, machines=1, cores=192, memory_gb=256),
    Job("70B", 10, sites=2, machines=4, cores=64, memory_gb=512),
    Job("70B", 10, sites=8, machines=4, cores=64, memory_gb=512),
)
SITE_MODELS = ("8B", "30B", "70B")
RANKS = 512
DAY_S = 86_400


def job_row(job: Job, costs: Costs) -> dict[str, object]:
    """Let a job's run settle, replace a site, and kill a worker."""
    fleet = Fleet(job, costs)
    fleet.settle()
    traffic = fleet.traffic
    delay = delay_cells(fleet.syncer.tape)
    site_bytes_per_s = fleet.load.wire_bytes / fleet.round_ns * 1e9
    is_plain = job.bits == PLAIN  # Whole models are never quantized, so the rates for fewer bits do not fit them.
    return {
        "Model, step, sites": f"{job.model}, {job.step_s:g} s, {job.sites}",
        "Machines, cores": f"{job.machines}, {job.cores}",
        "Bits": job.bits,
        "Interval": traffic.stretch * CONFIG.interval,
        "Sites per merge": f"{fleet.participation():.0%}",
        "Delay in steps": delay["Delay"],
        "Missed slots": delay["Missed"],
        "Rows per band": traffic.band_rows,
        "Busy cores per machine": f"{fleet.load.busy_cores(traffic.band_rows, fleet.round_ns):.0f}",
        "Load of the busiest worker": f"{fleet.load.worker_ns / fleet.round_ns:.0%}",
        "GB per machine": f"{fleet.memory_bytes() / 1e9:.0f}",
        "Gbit/s per site, each way": f"{8 * site_bytes_per_s / 1e9:.2g}",
        "TB per day": f"{2 * job.sites * site_bytes_per_s * DAY_S / 1e12:.0f}",
        "A site joins in": f"{fleet.replace_site():.0f} s" if is_plain else "",
        "Pause after a lost worker": f"{fleet.kill_worker():.0f} s" if is_plain else "",
    }


def site_rows() -> Iterator[dict[str, object]]:
    """Yield what each job costs within its site."""
    for name, split in product(SITE_MODELS, SPLITS):
        layout, _ = default_layout(name)
        config = replace(
            CONFIG, fragments=len(layout.fragments), downloads_max=downloads_max_of(layout, CONFIG.interval)
        )
        site = Site(holdings_of(MODELS[name], split, RANKS), config)
        first, *others = site.copies_sent()
        yield {
            "Job": f"{name}, {split}, {RANKS} ranks",
            "Copies sent by the first node": f"{first:.2f}",
            "By any other": f"{max(others):.2f}",
            "Python ms per step on rank 1": f"{site.serving_ms():.0f}",
            "Atoll's memory on the first node": f"{site.host_bytes() / 1e9:.0f} GB",
        }


def _parse_job(words: list[str]) -> Job:
    model, step_s, *counts = words
    sites, machines, cores, memory_gb = map(int, counts)
    if model not in MODELS or min(float(step_s), sites, machines, cores, memory_gb) <= 0:
        raise ValueError(f"the model must be one of {', '.join(MODELS)}, and all numbers above 0")
    return Job(model, float(step_s), sites, machines, cores, memory_gb)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    fields = "MODEL", "STEP_S", "SITES", "MACHINES", "CORES", "GB"
    parser.add_argument("--job", nargs=len(fields), metavar=fields, help="Rehearse only this job.")
    parser.add_argument("--bits", type=int, nargs="+", choices=(PLAIN, 4), default=(PLAIN, 4))
    parser.add_argument("--websocket", action="store_true", help="Sites connect through a web server.")
    parser.add_argument("--link", type=float, default=100.0, metavar="GBIT_PER_S", help="The link of each site.")
    parser.add_argument("--slowdown", type=float, default=1.0, help="Factor on all CPU costs.")
    parser.add_argument("--sites", action="store_true", help="Print the costs within a site instead.")
    args = parser.parse_args()
    try:
        jobs = JOBS if args.job is None else [_parse_job(args.job)]
    except ValueError as error:
        parser.error(f"--job: {error}")
    if args.link <= 0:
        parser.error("--link must be above 0")
    network = {"websocket": args.websocket, "link_gbit_per_s": args.link}
    variants = (job._replace(bits=bits, **network) for job, bits in product(jobs, args.bits))
    costs = calibrated_costs().scaled(args.slowdown)
    rows = print_table(site_rows() if args.sites else (job_row(job, costs) for job in variants))
    write("rehearsal", circumstances() | {"rows": rows}, quiet=True)


if __name__ == "__main__":
    main()
