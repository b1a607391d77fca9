"""Each framework uploads its trained weights at an end without an error, and no others (R41)."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST
from tests.support.tapes import tape_lines

pytestmark = pytest.mark.slow
TORCH = """
import copy, os, sys, torch, atoll
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (2,)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
best = copy.deepcopy(model.state_dict())
learner = atoll.join(model, optimizer)
for _ in range(10):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    learner.step(4, 1.0)
with torch.no_grad():
    model(torch.randn(4, 8))
"""
JAX = """
import sys, jax, jax.numpy as jnp, atoll.jax
learner, params = atoll.jax.join({"a": jnp.ones(8), "b": jnp.ones(8), "count": jnp.zeros((), int)})
for _ in range(10):
    params = learner.step(jax.tree.map(lambda leaf: leaf + 1, params), 4, 1.0)
"""
ENDS = {
    "ranks just end": (TORCH + "torch.distributed.destroy_process_group()", True),
    "ranks close": (TORCH + "learner.close()", True),
    "one rank loads": (TORCH + "model.reshard()\nif rank: model.load_state_dict(best)\nlearner.close()", False),
    "one rank vanishes": (TORCH + "if rank: os._exit(0)\nlearner.close()", False),
    "jax just ends": (JAX, True),
    "jax exits": (JAX + "with learner: sys.exit(0)", True),
    "jax closes with other weights": (JAX + "best = jax.tree.map(jnp.zeros_like, params)\nlearner.close()", True),
    "jax has dropped its weights": (JAX + "params = jax.tree.map(jnp.zeros_like, params)\nlearner.close()", False),
    "jax has donated its weights": (JAX + "params['a'].delete()\nlearner.close()", False),
}


@pytest.mark.parametrize("end", ENDS)
def test_end__uploads_trained_weights__or_reports_the_loss(start_atoll, start_python, tmp_path: Path, end: str) -> None:
    script, is_uploaded = ENDS[end]
    is_jax = end.startswith("jax")
    if is_jax:
        pytest.importorskip("jax")
    run = tmp_path / "run"
    syncer = start_atoll("syncer", "--run", "run", "--listen", "127.0.0.1:0", *FAST, "--steps", "4000")
    wait_for((run / "ticket").exists, "the ticket", of=syncer)
    (tmp_path / "train.py").write_text(script)
    torchrun = ("-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2")
    process = start_python(*(() if is_jax else torchrun), "train.py", ATOLL_JOIN=str(run), ATOLL_NAME="a")
    out = process.communicate()[0]
    assert (process.returncode, "Traceback" in out) == (0, False), out
    wait_for(lambda: tape_lines(run, "sessionendline"), "the end of the session")
    [line] = tape_lines(run, "sessionendline")
    assert (max(line["lost"]) == 0) == is_uploaded != ("are not merged yet" in out), out
