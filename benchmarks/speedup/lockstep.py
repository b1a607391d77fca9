"""Learners of Decoupled DiLoCo on one device, stepped in turn.

`trial.py` runs the real state machines, which copy every fragment through host memory. Here all learners and the
syncer's state stay on the device, and one tensor operation merges a fragment of all learners. The arithmetic is that of
equal learners on a fast link with Atoll's defaults for Muon: contributions and updates in bf16, an average, an outer
Nesterov step, and `rebase` one step later.

Shapes: M learners, P parameters (a slice of them is a fragment), S steps, B windows per step, T bytes per window.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from atoll.learner.pytorch.names import parameters_by_name, specs_of
from atoll.protocol.config import INTERVAL, RunConfig
from atoll.syncer.machine.weighting import Work, weigh
from atoll.tensors.layout import Layout, fragments_of, make_layout
from benchmarks.recipe.data import Corpus
from benchmarks.recipe.evaluate import evaluate
from benchmarks.recipe.model import ByteModel
from benchmarks.recipe.muon import ADAMW_SHARE, MUON_LR, hidden_matrices, orthogonal
from benchmarks.recipe.schedule import rate_factor
from benchmarks.recipe.training import CLIP, WARMUP, WEIGHT_DECAY
from tests.reference.outer import nesterov

MOMENTUM, NEWTON_SCHULZ, EPS = 0.95, (3.4445, -4.775, 2.0315), 1e-7
"""Defaults of torch.optim.Muon, which the recipe uses."""
NEWTON_SCHULZ_STEPS = 5
EVAL_BATCHES, EVAL_WINDOWS = 4, 128
WARMUP_CALLS = 3
"""Calls before a graph is captured, so that libraries allocate their workspaces outside of it."""


@dataclass(frozen=True, kw_only=True)
class Plan:
    """One run."""

    learners: int
    """M. The text is split into as many shards."""
    decoupled: bool
    """False: data-parallel, one model with the mean gradient of all shards."""
    windows: int
    """Windows per shard and step."""
    length: int
    """Bytes per window."""
    steps: int
    points: int
    """Evaluations at equal distances; divides `steps`."""


# ---------------------------------------------------------------- one learner


class Optimizer:
    """The recipe's MuonAdamW in few kernels, without synchronizing with the CPU.

    The learning rate is a tensor, so a CUDA graph can contain a step. Matrices of equal shape are stacked and
    orthogonalized together.
    """

    def __init__(self, model: nn.Module, weight_decay: float = WEIGHT_DECAY) -> None:
        matrices = hidden_matrices(model)
        hidden = {id(parameter) for parameter in matrices}
        others = [parameter for parameter in model.parameters() if id(parameter) not in hidden]
        groups = [
            {"params": [p for p in others if p.dim() >= 2], "weight_decay": weight_decay},
            {"params": [p for p in others if p.dim() < 2], "weight_decay": 0.0},
        ]
        device = matrices[0].device
        self.rate = torch.zeros((), device=device)
        """Learning rate of AdamW; Muon's is a fixed multiple of it."""
        self._adamw = torch.optim.AdamW(groups, lr=self.rate, betas=(0.9, 0.95), capturable=device.type == "cuda")
        self._decay = weight_decay
        shapes: dict[torch.Size, list[nn.Parameter]] = defaultdict(list)
        for matrix in matrices:
            shapes[matrix.shape].append(matrix)
        self._stacks = [(same, torch.zeros_like(torch.stack(same))) for same in shapes.values()]

    def step(self) -> None:
        """Update all parameters from their gradients."""
        self._adamw.step()
        with torch.no_grad():
            rate = self.rate / ADAMW_SHARE
            for matrices, momentum in self._stacks:
                gradients = torch.stack([matrix.grad for matrix in matrices])
                momentum.lerp_(gradients, 1 - MOMENTUM)
                rows, columns = matrices[0].shape
                update = _orthogonal_each(gradients.lerp(momentum, MOMENTUM)) * (rate * max(1, rows / columns) ** 0.5)
                torch._foreach_mul_(matrices, 1 - rate * self._decay)
                torch._foreach_sub_(matrices, list(update.unbind()))

    def reset(self) -> None:
        """Forget all gradients seen so far."""
        states = [value for state in self._adamw.state.values() for value in state.values()]
        for tensor in [*states, *(momentum for _, momentum in self._stacks)]:
            tensor.zero_()


def _orthogonal_each(stack: Tensor) -> Tensor:
    """`recipe.muon.orthogonal` for each matrix of a stack [K, R, C]."""
    narrow = stack.to(torch.float32 if stack.device.type == "cpu" else torch.bfloat16)
    each = torch.func.vmap(lambda matrix: orthogonal(matrix, NEWTON_SCHULZ, NEWTON_SCHULZ_STEPS, EPS))
    return each(narrow).float()


class Learner:
    """A model that trains on windows of a text, both on the same device."""

    def __init__(self, model: nn.Module, text: Tensor, starts: Tensor, length: int) -> None:
        """text: uint8 [n]. starts: first byte of each window, int64 [S, B]. length: T."""
        self.model = model
        self._text, self._starts = text, starts
        self._window = torch.arange(length + 1, device=text.device)
        peak, steps = MUON_LR * ADAMW_SHARE, len(starts)
        factors = [rate_factor(step / steps, warmup=WARMUP) for step in range(steps)]
        self._rates = peak * torch.tensor(factors, device=text.device)
        self._start = starts[0].clone()
        self._optimizer = Optimizer(model)
        self._run = self._captured() if text.device.type == "cuda" else self._train

    def step(self, number: int) -> None:
        """Train on the windows of step `number`, from 0."""
        self._start.copy_(self._starts[number])
        self._optimizer.rate.copy_(self._rates[number])
        self._run()

    def _train(self) -> None:
        windows = self._text[self._start[:, None] + self._window].long()
        with precision(self._text.device):
            logits = self.model(windows[:, :-1])
        loss = F.cross_entropy(logits.float().flatten(0, 1), windows[:, 1:].flatten())
        self.model.zero_grad(set_to_none=True)
        loss.backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
        self._optimizer.step()

    def _captured(self) -> Callable[[], None]:
        """`_train` as a CUDA graph, because a small model's step takes longer to launch than to compute."""
        stream = torch.cuda.Stream()
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream):
            for _ in range(WARMUP_CALLS):
                self._train()  # at rate 0: the parameters stay as they are
        torch.cuda.current_stream().wait_stream(stream)
        self._optimizer.reset()
        graph = torch.cuda.CUDAGraph()
        try:
            with torch.cuda.graph(graph):
                self._train()
        except RuntimeError as error:
            warnings.warn(f"steps are slower because they cannot be captured as a CUDA graph: {error}", stacklevel=2)
            return self._train
        replay: Callable[[], None] = graph.replay
        return replay


def precision(device: torch.device) -> torch.autocast:
    """bf16 on a GPU; fp32 on a CPU, where bf16 is often emulated. The cache would outlive a captured graph."""
    return torch.autocast(device.type, torch.bfloat16, enabled=device.type == "cuda", cache_enabled=False)


# ---------------------------------------------------------------- the syncer


def wire(values: Tensor) -> Tensor:
    """Round to what a message in bf16 carries."""
    return values.bfloat16().float()


class Syncer:
    """Merges one fragment every H / P steps."""

    def __init__(self, theta_MP: Tensor, layout: Layout, config: RunConfig) -> None:
        """theta_MP: parameters of all learners, equal at first; changed in place."""
        self._theta_MP, self._config = theta_MP, config
        self._anchor_P = wire(theta_MP[0])
        theta_MP.copy_(self._anchor_P.expand_as(theta_MP))
        self.model_P = self._anchor_P.clone()
        """The merged model."""
        self._momentum_P = torch.zeros_like(self.model_P)
        self._fragments: list[slice] = []
        for fragment in layout.fragments:
            start = self._fragments[-1].stop if self._fragments else 0
            self._fragments.append(slice(start, start + fragment.size))
        self._sent: tuple[slice, Tensor] | None = None
        self._steps = 0

    def after_step(self, steps: int) -> None:
        """Apply the update that is on its way, and merge the fragment that is due. steps: done so far."""
        self._apply()
        self._steps = steps
        slot, rest = divmod(steps, self._config.slot_steps)
        if not rest:
            self._merge(self._fragments[self._config.fragment_of(slot)])

    def finish(self) -> None:
        """Merge what is left of every fragment."""
        self._apply()
        self._merge(slice(None))

    def _merge(self, part: slice) -> None:
        sent_MP = wire(self._theta_MP[:, part] - self._anchor_P[part])
        delta_P = -sent_MP.mean(0)
        works = [Work(steps=1, tokens=1, rounds=1.0)] * len(sent_MP)
        rates = weigh(works, [], 0.0, self._steps / self._config.interval).rates
        merged = nesterov(self.model_P[part], self._momentum_P[part], delta_P, lr=rates.lr, mu=rates.momentum)
        self.model_P[part], self._momentum_P[part] = merged
        self._sent = part, sent_MP

    def _apply(self) -> None:
        """Rebase: keep what each learner has learned since it sent its contribution."""
        if self._sent is not None:
            part, sent_MP = self._sent
            fresh_P = wire(self.model_P[part])
            self._theta_MP[:, part] += fresh_P - self._anchor_P[part] - sent_MP
            self._anchor_P[part] = fresh_P
            self._sent = None


# ---------------------------------------------------------------- a run


def copy_into(values_P: Tensor, model: ByteModel, layout: Layout) -> ByteModel:
    """A copy of `model` whose parameters are views of `values_P`, fragment after fragment."""
    copy = deepcopy(model)
    parameters, start = parameters_by_name(copy), 0
    for spec in (spec for fragment in layout.fragments for spec in fragment.tensors):
        view = values_P[start : start + spec.size].view(spec.shape)
        parameters[spec.name].data = view.copy_(parameters[spec.name].data)
        start += spec.size
    return copy


def draw(corpus: Corpus, plan: Plan) -> tuple[Tensor, Tensor]:
    """The training text, uint8 [n], and each learner's window starts, int64 [M, S, B].

    The windows are those of `trial.Reader` for seed 0.
    """
    count, shape = len(corpus.train) - plan.length, (plan.steps, plan.windows)
    starts = [np.random.default_rng([0, index, 0]).integers(0, count, shape) for index in range(plan.learners)]
    return torch.tensor(corpus.train), torch.from_numpy(np.stack(starts))


def train(plan: Plan, model: ByteModel, corpus: Corpus) -> Iterator[float]:
    """Train copies of `model` on its device; yield held-out losses in nats per byte."""
    device = next(model.parameters()).device
    text, starts_MSB = (tensor.to(device) for tensor in draw(corpus, plan))
    if not plan.decoupled:
        starts_MSB = starts_MSB.transpose(0, 1).flatten(1)[None]
    specs = specs_of(model)
    layout = make_layout(specs, fragments_of(specs, INTERVAL))
    theta_MP = torch.empty(len(starts_MSB), layout.size, device=device)
    models = [copy_into(theta_P, model, layout) for theta_P in theta_MP]
    config = RunConfig(run_id="lockstep", steps=plan.steps, fragments=len(layout.fragments), interval=INTERVAL)
    syncer = Syncer(theta_MP, layout, config) if plan.decoupled else None
    merged = models[0] if syncer is None else copy_into(syncer.model_P, model, layout)
    learners = [Learner(own, text, starts_SB, plan.length) for own, starts_SB in zip(models, starts_MSB, strict=True)]
    for step in range(1, plan.steps + 1):
        for learner in learners:
            learner.step(step - 1)
        if syncer is not None:
            syncer.after_step(step)
            if step == plan.steps:
                syncer.finish()
        if step * plan.points % plan.steps == 0:
            with precision(device):
                yield evaluate(merged, corpus, batches=EVAL_BATCHES, batch=EVAL_WINDOWS, length=plan.length)


def seconds_per_step(model: ByteModel, windows: int, length: int, steps: int, clock: Callable[[], float]) -> float:
    """Mean duration of a learner's step on `windows` windows."""
    device = next(model.parameters()).device
    text = torch.randint(256, (length + 1,), dtype=torch.uint8, device=device)
    learner = Learner(deepcopy(model), text, torch.zeros(steps, windows, dtype=torch.int64, device=device), length)
    learner.step(0)
    _wait(device)
    started = clock()
    for step in range(steps):
        learner.step(step)
    _wait(device)
    return (clock() - started) / steps


def _wait(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.synchronize()
