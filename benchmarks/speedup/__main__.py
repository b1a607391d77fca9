"""Entry point of `python -m benchmarks.speedup`."""

import sys

import tyro

from atoll.errors import AtollError
from benchmarks.speedup.study import Options, main

try:
    main(tyro.cli(Options, prog="python -m benchmarks.speedup"))
except AtollError as error:
    print(error, file=sys.stderr)
    sys.exit(2)
