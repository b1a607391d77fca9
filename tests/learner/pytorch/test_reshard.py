"""FSDP2's next all-gather must wait for what Atoll writes into the model."""

from __future__ import annotations

import pytest

SCRIPT = """
import torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from atoll.learner.pytorch.parallel.held_blocks import HeldBlocks

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.Sequential(torch.nn.Linear(2, 2))
for module in (model[0], model):
    fully_shard(module, mesh=init_device_mesh("cpu", (1,)))
blocks = HeldBlocks(model)
for _ in range(2):  # The modules share their state only from the first forward pass on.
    model.set_post_optim_event(torch.cpu.Event())
    blocks.refresh()
    assert model._get_fsdp_state()._state_ctx.post_optim_event is None
    model(torch.ones(2)).sum().backward()
"""


@pytest.mark.slow
def test_access_to_the_model__drops_the_scripts_event_after_its_optimizer(start_python) -> None:
    script = start_python("-c", SCRIPT)
    output, _ = script.communicate(timeout=120)
    assert script.returncode == 0, output
