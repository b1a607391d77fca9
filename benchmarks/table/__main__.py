"""Measures what Atoll costs through each interface, and writes docs/reference/speed.md.

    python -m benchmarks.table            # all rows, on an idle machine with two cores; `make bench` installs for it
    python -m benchmarks.table codec jax  # prints only these groups

Each row is measured beside its peer or its limit, so the ratios hold up better than the times.
"""

import argparse
import itertools
import time

from atoll.common.host.cores import job_cores
from benchmarks.common import ROOT, circumstances, print_table
from benchmarks.table import exports, old_run, steps, syncer
from benchmarks.table.page import with_tables

PAGE = ROOT / "docs/reference/speed.md"
SECTIONS = {
    "Training": (steps.pytorch, steps.jax, steps.ranks, steps.trainer, steps.torchtitan),
    "Loaders": (steps.batches,),
    "The syncer": (syncer.codec, syncer.transfers, syncer.merges, syncer.checkpoints),
    "Commands": (old_run.commands, exports.exports),
}
"""The groups of rows below each heading of the page."""


def main() -> None:
    groups = {group.__name__: group for section in SECTIONS.values() for group in section}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("groups", nargs="*", choices=groups)
    names = parser.parse_args().groups
    if job_cores() > steps.COPIES:  # An affinity would not do, because the agents widen theirs.
        parser.error("spare cores would hide Atoll's work; start this with `systemd-run --scope -p AllowedCPUs=0,1`")
    if names:
        print_table(row.cells() for name in names for row in groups[name]())
        return
    began_s = time.monotonic()
    machine = circumstances()
    tables = {}
    for heading, section in SECTIONS.items():
        rows = itertools.chain.from_iterable(group() for group in section)
        tables[heading] = print_table(row.cells() for row in rows)
    minutes = (time.monotonic() - began_s) / 60
    PAGE.write_text(with_tables(PAGE.read_text(), tables, machine, minutes))
    print(f"\nWrote {PAGE.relative_to(ROOT)}. Check that its text still fits the figures.")


if __name__ == "__main__":
    main()
