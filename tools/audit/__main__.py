"""Runs the audit."""

import sys

from tools.audit.command import main

sys.exit(main(sys.argv[1] if len(sys.argv) > 1 else ""))
