"""examples/olmo_core, installed as a package of its own, and tested outside of this repository."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PACKAGES = Path(sys.prefix, "olmo")


def test_the_guides_command__needs_none_of_our_pytest_plugins() -> None:
    environ = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    collect = sys.executable, "-m", "pytest", "examples/olmo_core/tests", "--collect-only", "-p", "no:cacheprovider"
    done = subprocess.run(collect, cwd=ROOT, env=environ, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not PACKAGES.exists(), reason="`make slow` installs OLMo-core")
def test_the_package__passes_the_contract_and_its_own_tests(tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "examples/olmo_core", tmp_path / "package")
    installed = tmp_path / "installed"
    pip = sys.executable, "-m", "pip", "install", "--no-deps", "--no-build-isolation", "--target", installed
    subprocess.run([*pip, package], check=True)
    environ = os.environ | {"PYTHONPATH": os.pathsep.join([str(installed), str(PACKAGES)])}
    environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"  # The package's users do not have our plugins.
    tests = sys.executable, "-P", "-m", "pytest", "tests", "--basetemp", tmp_path / "runs"
    done = subprocess.run(tests, cwd=package, env=environ, capture_output=True, text=True)
    assert " 19 passed" in done.stdout, done.stdout + done.stderr
