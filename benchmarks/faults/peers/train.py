"""One site of the comparison. processes.py starts it with a `Site` as JSON.

The sites of torchft 0.2.0 run on Python 3.13, and so cannot import Atoll.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from benchmarks.faults.peers.torchft_setup import FRAGMENTS, INTERVAL, diloco, manager_of
from benchmarks.recipe.schedule import rate_factor
from benchmarks.speedup.gpt import CONTEXT, Gpt

SITES = 4
CURVE_POINTS = 40
ROWS_FILE = "rows.npy"
"""The training text, as tokens [rows, CONTEXT + 1]."""
# The pretraining recipe; a test checks that.
WIDTH = 64
VOCABULARY = 512
BATCH_ROWS = 64
WEIGHT_DECAY = 0.1
WARMUP = 0.05
CLIP = 1.0


class Site(NamedTuple):
    """The settings of one training process. The last four are for torchft's DiLoCo."""

    system: str
    step_s: float
    """Each step's computation is padded to this time. 0: no padding, and the run lasts for `steps` steps."""
    steps: int = 1536
    seed: int = 0
    folder: str = ""
    number: int = 0
    host: str = ""
    """Address at which the other sites reach this one."""
    starts: int = 0
    """Earlier starts of this site, so that it reads new rows."""
    lr: float = 0.008
    decay_factor: float = 0.25
    outer_lr: float = 0.7
    outer_momentum: float = 0.5
    delay_steps: int = 11
    """Steps during which a fragment travels."""
    alpha: float = 0.5
    """Share of its own weights that a site keeps when the fragment arrives."""


class Training:
    """The model, data and step time, which all systems share."""

    def __init__(self, site: Site) -> None:
        torch.manual_seed(site.seed)
        self.site = site
        self.model = Gpt(WIDTH, VOCABULARY)
        settings = {"betas": (0.9, 0.95), "weight_decay": WEIGHT_DECAY * site.decay_factor, "fused": True}
        self.optimizer = torch.optim.AdamW(self.model.parameters(), site.lr, **settings)
        self._rows = np.load(Path(site.folder, ROWS_FILE), mmap_mode="r")
        self._random = np.random.default_rng([site.seed, site.number, site.starts])
        self.tokens = BATCH_ROWS // SITES * CONTEXT
        self._steps = 0
        self._began_s = 0.0
        self._longest_s = 0.0
        self._curve: dict[float, dict[str, torch.Tensor]] = {}

    def ticks(self) -> Iterator[float]:
        """Wait for the other sites, and then yield the elapsed share of the run before each step, without end."""
        site = self.site
        start = Path(self.site.folder, "start")
        Path(site.folder, f"ready{site.number}").touch()
        while not start.exists():
            time.sleep(0.05)
        self._began_s = start.stat().st_mtime
        while True:
            elapsed_s = time.time() - self._began_s
            share = (elapsed_s / site.step_s if site.step_s else self._steps) / site.steps
            if len(self._curve) <= share * CURVE_POINTS < CURVE_POINTS:
                self._curve[elapsed_s] = {name: value.clone() for name, value in self.model.state_dict().items()}
            yield share
            self._longest_s = max(self._longest_s, time.time() - self._began_s - elapsed_s)

    def draw(self) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the inputs and the targets of this site's next batch."""
        row_ids = self._random.integers(0, len(self._rows), BATCH_ROWS // SITES)
        rows = torch.from_numpy(self._rows[row_ids]).long()
        return rows[:, :-1], rows[:, 1:]

    def backward(self) -> float:
        """Compute the gradients of one batch, and return its loss."""
        due_s = time.monotonic() + self.site.step_s
        inputs, targets = self.draw()
        self.optimizer.zero_grad()
        loss = F.cross_entropy(self.model(inputs).flatten(0, 1), targets.flatten())
        loss.backward()
        self._steps += 1
        time.sleep(max(0.0, due_s - time.monotonic()))
        return float(loss.item())

    def update(self, progress: float) -> None:
        """Take the optimizer's step at this point of the schedule."""
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        self.optimizer.param_groups[0]["lr"] = self.site.lr * rate_factor(progress, warmup=WARMUP)
        self.optimizer.step()

    def save(self, tokens: int = 0) -> None:
        """Save the model snapshots. tokens: total that all sites contributed to the last one, if available."""
        curve = self._curve | {time.time() - self._began_s: self.model.state_dict()}
        result = {"curve": curve, "tokens": tokens, "longest_step_s": self._longest_s}
        torch.save(result, Path(self.site.folder, f"result{self.site.number}.pt"))


def train_with_atoll(training: Training) -> None:
    """Train as docs/guide/pretraining.md describes."""
    import atoll

    with atoll.join(training.model, training.optimizer) as learner:
        for _ in training.ticks():
            loss = training.backward()
            training.update(learner.progress)
            if not learner.step(tokens=training.tokens, loss=loss):
                break
    training.save()


def torchft_manager(training: Training, **options: Any) -> Any:
    """Create the manager of one replica. Its timeouts are short, like the run."""
    site = training.site
    timeout_s = 5 if site.step_s else 60
    return manager_of(training.model, training.optimizer, site.host, f"site{site.number}", timeout_s, **options)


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
    site = training.site
    model = training.model
    turn_steps = INTERVAL // FRAGMENTS
    layers = [model.words, model.positions, *model.blocks, model.lm_head]
    manager = torchft_manager(training, use_async_quorum=False)
    outer = {"outer_lr": site.outer_lr, "outer_momentum": site.outer_momentum}
    with diloco(manager, layers, training.optimizer, **outer, delay_steps=site.delay_steps, alpha=site.alpha) as method:
        for step, share in enumerate(training.ticks()):
            if share >= 1 and step % turn_steps == 0 and site.number == 0:  # processes.py stops the other sites.
                break
            training.backward()
            training.update(share)
        method._restore_parameters()
    training.save(manager.batches_committed() * turn_steps * training.tokens)


LOOPS = {"atoll": train_with_atoll, "diloco": train_with_diloco, "synchronous": train_synchronously}

if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Moments of rare tokens decay into denormals, which are slow.
    own = Site(*json.loads(sys.argv[1]))
    LOOPS[own.system](Training(own))
    os._exit(0)  # The threads of torch.distributed and torchft may wait for sites that are gone.
