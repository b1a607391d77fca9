"""examples/cloud_gpu.ipynb joins a run by its ticket."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT, merges
from tests.support.paths import ROOT

NOTEBOOK = ROOT / "examples" / "cloud_gpu.ipynb"


@pytest.mark.slow
def test_the_notebook__trains_in_the_run_of_its_ticket(
    start_atoll, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    syncer = start_atoll("syncer", "--run", str(run), "--listen", "127.0.0.1:0", "--steps", "60", *FAST)
    wait_for((run / "ticket").exists, "the syncer has written its ticket")
    monkeypatch.setenv("ATOLL_NAME", "cloud")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    for name in ("train.py", "no_compiler.py"):
        shutil.copy(SCRIPT.with_name(name), tmp_path)

    notebook = nbformat.read(NOTEBOOK, as_version=4)
    nbformat.validate(notebook)
    answer = f"get_ipython().kernel.getpass = lambda *_, **__: open({str(run / 'ticket')!r}).read()"
    notebook.cells.insert(0, nbformat.v4.new_code_cell(answer))
    NotebookClient(notebook, timeout=120, resources={"metadata": {"path": str(tmp_path)}}).execute()
    assert syncer.wait(30) == 0, notebook
    assert {contribution.id.session.name for line in merges(run) for contribution in line.merged} == {"cloud"}
