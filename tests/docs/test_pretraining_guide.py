"""The diff of docs/guide/pretraining.md runs as it stands there."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.guide_snippets import names
from tests.support.paths import ROOT
from tests.support.processes.child import Start

STEP_S = 0.05
[DIFF] = re.findall(r"```diff\n(.*?)```", (ROOT / "docs/guide/pretraining.md").read_text(), flags=re.DOTALL)
SCRIPT = "\n".join(line[1:] for line in DIFF.splitlines() if not line.startswith("-"))


def train(script: str, folder: Path, fail_at: int = -1) -> list[int]:
    """Return the position in the schedule at each step."""
    torch.manual_seed(0)
    space = names() | {"os": os, "out_dir": folder, "rank": 0, "max_steps": 96, "save_every": 50}
    positions = []
    space["optimizer"].param_groups[0]["initial_lr"] = 0.1  # as in nanochat, which has no scheduler
    # Progress comes from the syncer. If steps took no time, a short pause of it would leave the schedule far behind.
    space["random_batch"] = lambda: time.sleep(STEP_S) or (torch.randn(8, 4), torch.randint(2, (8,)))
    space["lr_at"] = lambda position: positions.append(position) or 0.1 / (len(positions) != fail_at)
    try:
        exec(script, space)
    except ZeroDivisionError as error:
        space["learner"].close(error)
    return positions


@pytest.mark.parametrize("seeded", [True, False])
@pytest.mark.slow
def test_a_restarted_loop__ends_with_the_run(start: Start, tmp_path: Path, monkeypatch, caplog, seeded) -> None:
    served = start("syncer", settings={"interval": 4, "fragments": 2})
    monkeypatch.setenv("ATOLL_JOIN", f"127.0.0.1:{served.expect('listening')['port']}")
    monkeypatch.setenv("ATOLL_NAME", "a")
    script = SCRIPT if seeded else SCRIPT.replace("learner.data_seed", "0")
    train(script, tmp_path, fail_at=48)
    positions = train(script, tmp_path)
    assert 0 < positions[0] < 95 <= positions[-1]
    assert ("same batches as before its restart" in caplog.text) != seeded
    assert "scheduler" not in caplog.text
    assert served.wait() == 0
    saved = torch.load(tmp_path / "a/model.pt")
    merged = load_file(tmp_path / "run/model/model.safetensors")
    assert torch.equal(saved["1.weight"].bfloat16(), merged["1.weight"].bfloat16())
