"""The functions of tools/audit.py, which is a script and not a module."""

from __future__ import annotations

import runpy

from tests.support.paths import ROOT

AUDIT = runpy.run_path(str(ROOT / "tools" / "audit.py"))
