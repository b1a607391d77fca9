"""Tries Atoll on this machine's first GPU, and writes docs/reference/gpu.md.

    python -m benchmarks.gpu               # all parts, on an idle machine; `make gpu` installs for it
    python -m benchmarks.gpu works steps   # only these parts
    python -m benchmarks.gpu --tiny        # a dry run that needs no GPU, and writes its page into --out

No part needs the network. The page is saved after every row, so a part that is cut off keeps its results.
"""

import argparse
import os
import shutil
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from atoll.cli.main import run_command
from atoll.common.files.atomic_files import write_atomic
from atoll.common.stdio import interrupted_by_signals
from atoll.errors import ConfigError
from atoll.launcher.comparison.machine import describe_machine
from atoll.launcher.environment import gpus_of
from benchmarks.common import OUT, ROOT, circumstances, print_table
from benchmarks.gpu import costs, losses, works
from benchmarks.gpu.page import FAILED, dry_run_page, with_results
from benchmarks.table.page import Cells

PAGE = ROOT / "docs/reference/gpu.md"


class Part(NamedTuple):
    heading: str
    measure: Callable[[Path, bool], Iterator[Cells]]
    """Yields the rows of its table, given an empty folder and whether to use the tiny size."""


PARTS = {
    "works": Part("Does it work?", works.check_all),
    "steps": Part("A step", costs.time_steps),
    "syncer": Part("The syncer", costs.watch_syncer),
    "adamw": Part("AdamW", partial(losses.compare, "adamw")),
    "muon": Part("Muon", partial(losses.compare, "muon")),
}


def run_part(name: str, page: Path, out: Path, *, is_tiny: bool) -> bool:
    """Measure a part, and return whether all of it has worked."""
    part = PARTS[name]
    folder = out / name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    machine = describe_machine(gpus_of(os.environ)) | {"commit": circumstances()["commit"]}
    began_s = time.monotonic()
    rows: list[Cells] = []

    def save(*, is_complete: bool) -> None:
        minutes = (time.monotonic() - began_s) / 60 if is_complete else None
        write_atomic(page, with_results(page.read_text(), part.heading, rows, machine, minutes).encode())

    def saved_rows() -> Iterator[Cells]:
        for row in part.measure(folder, is_tiny):
            rows.append(row)
            save(is_complete=False)
            yield row

    try:
        print_table(saved_rows())
    except Exception as error:  # Time on a GPU is scarce, so the other parts must still run.
        (folder / "error.log").write_text(traceback.format_exc())
        print(f"{name}: {FAILED}: {error!s}; see {folder / 'error.log'}", file=sys.stderr)
        return False
    save(is_complete=True)
    return not any(FAILED in str(cell) for row in rows for cell in row.values())


@interrupted_by_signals()
def main(words: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}; default: all")
    parser.add_argument("--tiny", action="store_true", help="use tiny models, also on a CPU")
    parser.add_argument("--out", type=Path, default=OUT / "gpu", help="folder for the runs and their logs")
    options = parser.parse_args(words)
    if unknown := [name for name in options.parts if name not in PARTS]:
        raise ConfigError(f"part {unknown[0]!r} is unknown; use any of {', '.join(PARTS)}")
    if not options.tiny and not torch.cuda.is_available():
        raise ConfigError("PyTorch finds no usable GPU; check the driver, or do a dry run with `make gpu-tiny`")
    out = options.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    page = out / PAGE.name if options.tiny else PAGE
    if options.tiny and not page.exists():
        page.write_text(dry_run_page(part.heading for part in PARTS.values()))
    print(f"The results go to {page}, and the logs to {out}. A part that you repeat starts from its beginning.")
    failed = [name for name in options.parts or PARTS if not run_part(name, page, out, is_tiny=options.tiny)]
    print(f"\nWrote {page}.")
    if failed:
        print(f"These parts have failed: {', '.join(failed)}.")
    return 1 if failed else 0


if __name__ == "__main__":
    # The scripts run in folders of their own, and import this package.
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    sys.exit(run_command(main, sys.argv[1:]))
