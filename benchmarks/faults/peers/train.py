"""One site of the comparison. processes.py starts it with a `Site` as JSON."""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn

import atoll
from atoll.protocol.config import INTERVAL
from atoll.testing.waiting import wait_for
from benchmarks.common import OUT
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import CLIP, WARMUP, set_rate
from benchmarks.speedup.results import PRETRAINING, task_of
from benchmarks.speedup.trial import Machine, Reader, Trainee, Trial

SITES = 4
CURVE_POINTS = 40
FRAGMENTS = 2
"""Fragments of torchft's DiLoCo."""


class Site(NamedTuple):
    """The settings of one training process. The last four are for torchft's DiLoCo."""

    system: str
    step_s: float
    """Each step's computation is padded to this time. 0: no padding, and the run lasts for `steps` steps."""
    steps: int = PRETRAINING.steps
    seed: int = 0
    folder: str = ""
    number: int = 0
    host: str = ""
    """Address at which the other sites reach this one."""
    starts: int = 0
    """Earlier starts of this site, so that it reads new rows."""
    lr: float = PRETRAINING.lr
    decay_factor: float = PRETRAINING.decay_factor
    outer_lr: float = 0.7
    outer_momentum: float = 0.5
    delay_steps: int = 11
    """Steps during which a fragment travels."""
    alpha: float = 0.5
    """Share of its own weights that a site keeps when the fragment arrives."""


class Training:
    """The model, data and step time, which all systems share."""

    def __init__(self, site: Site) -> None:
        task = task_of(PRETRAINING.recipe, OUT)
        machines = (Machine(),) * SITES
        trial = Trial(machines=machines, steps=site.steps, seed=site.seed, lr=site.lr, decay_factor=site.decay_factor)
        trainee = Trainee(trial, task)
        self.site = site
        self.model = trainee.model
        self.optimizer = trainee.optimizer
        self._reader = Reader(trial, task, site.number, site.starts)
        self._rows = task.rows // SITES
        self.tokens = self._rows * task.row_tokens
        self._steps = 0
        self._began_s = 0.0
        self._longest_s = 0.0
        self._curve: dict[float, dict[str, torch.Tensor]] = {}

    def ticks(self) -> Iterator[float]:
        """Wait for the other sites, and then yield the elapsed share of the run before each step, without end."""
        site = self.site
        start = Path(self.site.folder, "start")
        Path(site.folder, f"ready{site.number}").touch()
        wait_for(start.exists, "the other sites")
        self._began_s = start.stat().st_mtime
        while True:
            elapsed_s = time.time() - self._began_s
            share = (elapsed_s / site.step_s if site.step_s else self._steps) / site.steps
            if len(self._curve) <= share * CURVE_POINTS < CURVE_POINTS:
                self._curve[elapsed_s] = {name: value.clone() for name, value in self.model.state_dict().items()}
            yield share
            self._longest_s = max(self._longest_s, time.time() - self._began_s - elapsed_s)

    def backward(self) -> float:
        """Compute the gradients of one batch, and return its loss."""
        due_s = time.monotonic() + self.site.step_s
        inputs, targets = self._reader.draw(self._rows)
        self.optimizer.zero_grad()
        loss = F.cross_entropy(self.model(inputs).flatten(0, 1), targets.flatten())
        loss.backward()
        self._steps += 1
        time.sleep(max(0.0, due_s - time.monotonic()))
        return float(loss.item())

    def update(self, progress: float) -> None:
        """Take the optimizer's step at this point of the schedule."""
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        set_rate(self.optimizer, self.site.lr * rate_factor(progress, warmup=WARMUP))
        self.optimizer.step()

    def save(self, tokens: int = 0) -> None:
        """Save the model snapshots. tokens: total that all sites contributed to the last one, if available."""
        curve = self._curve | {time.time() - self._began_s: self.model.state_dict()}
        result = {"curve": curve, "tokens": tokens, "longest_step_s": self._longest_s}
        torch.save(result, Path(self.site.folder, f"result{self.site.number}.pt"))


def train_with_atoll(training: Training) -> None:
    """Train as docs/guide/pretraining.md describes."""
    with atoll.join(training.model, training.optimizer) as learner:
        for _ in training.ticks():
            loss = training.backward()
            training.update(learner.progress)
            if not learner.step(tokens=training.tokens, loss=loss):
                break
    training.save()


def torchft_manager(training: Training, **options: Any) -> Any:
    """Create the manager of one replica. Its timeouts are short, like the run."""
    from torchft import Manager, ProcessGroupGloo

    def load(loaded: dict[str, Any]) -> None:
        training.model.load_state_dict(loaded["model"])
        training.optimizer.load_state_dict(loaded["optimizer"])

    host = training.site.host
    socket.gethostname = lambda: host  # torchft serves its checkpoints under this name.
    store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=5 if training.site.step_s else 60)),
        load_state_dict=load,
        state_dict=lambda: {"model": training.model.state_dict(), "optimizer": training.optimizer.state_dict()},
        min_replica_size=1,
        replica_id=f"site{training.site.number}",
        connect_timeout=timedelta(seconds=1),  # A longer one lets the backoff grow while the lighthouse is down.
        quorum_retries=100,  # With the default of 0, all sites fail when the lighthouse is lost.
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        hostname=host,
        init_sync=False,  # All sites start from the same seed.
        **options,
    )
    manager.store = store  # The store must live as long as the manager.
    return manager


def train_synchronously(training: Training) -> None:
    """Average the gradients of all sites that are alive, with one all-reduce per step."""
    manager = torchft_manager(training)
    for share in training.ticks():
        manager.start_quorum()
        training.backward()
        gradients = [weight.grad for weight in training.model.parameters()]
        # The progress travels with the gradients, so that all sites use the same learning rate.
        flat = nn.utils.parameters_to_vector([*gradients, torch.tensor([share])])
        manager.allreduce(flat).wait()
        if manager.should_commit():
            nn.utils.vector_to_parameters(flat[:-1], gradients)
            training.update(float(flat[-1]))
            if flat[-1] >= 1:
                break
    training.save(manager.batches_committed() * training.tokens)


def train_with_diloco(training: Training) -> None:
    """Train with torchft's streaming DiLoCo. The result is the global model, without this site's own share."""
    from torchft.local_sgd import DiLoCo

    site = training.site
    model = training.model
    turn_steps = INTERVAL // FRAGMENTS
    layers = [model.words, model.positions, *model.blocks, model.lm_head]
    fragments = [nn.ModuleList(layers[first::FRAGMENTS]) for first in range(FRAGMENTS)]
    outer = [torch.optim.SGD(x.parameters(), site.outer_lr, site.outer_momentum, nesterov=True) for x in fragments]
    manager = torchft_manager(training, use_async_quorum=False)
    overlap = {"fragment_sync_delay": site.delay_steps, "fragment_update_alpha": site.alpha, "use_bucketization": True}
    with DiLoCo(manager, fragments, training.optimizer, outer, sync_every=INTERVAL, **overlap) as diloco:
        for step, share in enumerate(training.ticks()):
            if share >= 1 and step % turn_steps == 0 and site.number == 0:  # processes.py stops the other sites.
                break
            training.backward()
            training.update(share)
        diloco._restore_parameters()
    training.save(manager.batches_committed() * turn_steps * training.tokens)


LOOPS = {"atoll": train_with_atoll, "diloco": train_with_diloco, "synchronous": train_synchronously}

if __name__ == "__main__":
    own = Site(*json.loads(sys.argv[1]))
    LOOPS[own.system](Training(own))
    os._exit(0)  # The threads of torch.distributed and torchft may wait for sites that are gone.
