"""Update the table of docs/guide/scaling.md from `atoll plan`: `python -m benchmarks.speed.scaling`

It measures nothing. The measured figures are in src/atoll/plan/measured.py.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from atoll.cli.plan import parameters_of
from atoll.common.units import format_quantity
from atoll.plan import measured
from atoll.plan.needs import needs
from atoll.plan.recommend import AGENT, BYTES, MERGING, pace_s, setup
from atoll.plan.sites import parse, read

PAGE = Path(__file__).parents[2] / "docs/guide/scaling.md"
EXAMPLE = "four-clusters"
CASES = (("7B", "3.84M"), ("7B", "7.68M"), ("70B", "384k"), ("70B", "768k"))
"""Parameters, and the batches that make steps of 2 and 4 s."""


def size(size_bytes: float) -> str:
    return format_quantity(size_bytes, "size")


def column(parameters: str, batch: str) -> dict[str, str]:
    changes = (f"model.parameters={parameters}", f"model.batch={batch}")
    sites = parse(read(EXAMPLE)[1], EXAMPLE, changes, parameters_of)
    chosen = setup(sites)
    found = needs(sites, chosen)
    loads = {limit.what: f"{limit.default_load:,.0%}" for limit in found.limits}
    return {
        "Computed": f"{parameters}, {pace_s(chosen.groups):.2g} s steps",
        "load at interval 24: one shard": loads[MERGING],
        "load at interval 24: one agent": loads[AGENT],
        "load at interval 24: a link": loads["the link of north"],
        "**recommended interval**": str(chosen.interval),
        "**recommended shards**": str(chosen.shards),
        "through one agent, up and down": f"{size(found.agent_bytes_per_s)}/s",
        "contributions to one shard": f"{size(found.shard_bytes_per_s)}/s",
        "host memory: a learner's first machine": size(found.first_machine_bytes),
        "host memory: each of its other machines": size(found.other_machine_bytes),
        "syncer memory, all shards together": size(found.syncer_memory_bytes),
        "syncer disk, at least": size(found.syncer_disk_bytes),
    }


def measurements() -> list[list[str]]:
    plain, quantized = measured.AGENT_PLAIN_PARAMETERS_PER_S, measured.AGENT_QUANTIZED_PARAMETERS_PER_S
    agent, large = (f"`python -m benchmarks.speed.{name}`" for name in ("agent", "large"))
    rate = f"{format_quantity(plain, 'count')} parameters, or {size(2 * BYTES * plain)} up and down"
    return [
        ["Measured", "rate", "command"],
        ["one agent, bf16", f"{rate}, per CPU second of its event loop", agent],
        [
            "one agent, quantized",
            f"{format_quantity(quantized, 'count')} parameters per CPU second of its workers",
            "same",
        ],
        ["one shard on two cores", f"{size(measured.SHARD_BYTES_PER_S)}/s of contributions", large],
    ]


def updated(page: str) -> str:
    """Return the page with both tables replaced. Each is found by its first cell."""
    columns = [column(*case) for case in CASES]
    computed = [[name, *(each[name] for each in columns)] for name in columns[0]]
    for rows in (measurements(), computed):
        lines = [f"| {' | '.join(row)} |\n" for row in rows]
        lines.insert(1, "|---" * len(rows[0]) + "|\n")
        page, count = re.subn(rf"^\| {rows[0][0]} \|.*\n(\|.*\n)*", "".join(lines), page, flags=re.MULTILINE)
        assert count == 1, f"the page needs one table that begins with {rows[0][0]!r}"
    return page


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    PAGE.write_text(updated(PAGE.read_text()))


if __name__ == "__main__":
    main()
