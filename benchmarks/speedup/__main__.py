"""Entry point of `python -m benchmarks.speedup`."""

import sys

from benchmarks.cli import run_module
from benchmarks.speedup.study import Options, main

sys.exit(run_module("benchmarks.speedup", Options, main, None))
