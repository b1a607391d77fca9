"""`python -m benchmarks.campaign`."""

import sys

from benchmarks.campaign.command import Options, main
from benchmarks.cli import run_module

if __name__ == "__main__":
    sys.exit(run_module("benchmarks.campaign", Options, main, None))
