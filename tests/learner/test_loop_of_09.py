"""A loop like nanoGPT, changed as the guide of 0.9 advised, keeps working."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.guide_snippets import names
from tests.support.processes.child import Start

STEP_S = 0.05
SCRIPT = """
import atoll

learner = atoll.join(model, optimizer, steps=max_steps)   # after torch.compile, DDP and any checkpoint
torch.manual_seed(learner.data_seed + rank)
out_dir = os.path.join(out_dir, learner.name)
os.makedirs(out_dir, exist_ok=True)
step = 0
while learner.running:
    for group in optimizer.param_groups:
        group["lr"] = lr_at(round(learner.progress * max_steps))
    inputs, targets = random_batch()
    loss = loss_of(model(inputs), targets)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    learner.step(tokens=inputs.numel(), loss=loss)
    step += 1
    if rank == 0 and (step % save_every == 0 or not learner.running):
        torch.save(model.state_dict(), os.path.join(out_dir, "model.pt"))
"""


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
    assert "same batches" not in caplog.text, "Atoll reseeds a script that has not done so itself"
    assert "scheduler" not in caplog.text
    assert served.wait() == 0
    saved = torch.load(tmp_path / "a/model.pt")
    merged = load_file(tmp_path / "run/model/model.safetensors")
    assert torch.equal(saved["1.weight"].bfloat16(), merged["1.weight"].bfloat16())
