"""Entry point of `python -m benchmarks.paper.goodput`."""

import sys

from benchmarks.paper.goodput.command import main

sys.exit(main())
