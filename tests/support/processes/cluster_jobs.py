"""One model under every kind of parallelism, and a rank that trains it. All kinds compute the same gradients."""

from __future__ import annotations

import contextlib
import copy
import itertools
import os
import time
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

import atoll
from atoll.errors import AtollError
from atoll.learner.machine.fragment_state import LearnerFragment
from benchmarks.recipe.training import make_optimizer
from tests.support.processes.main import emit, imitate_gpu

VOCABULARY = 9001
WIDTH = 8
HIDDEN = 14
LAYERS = 4
EXPERTS = 4
"""The embedding is large enough to be cut into slices, and most sizes do not divide by the number of ranks."""
ROWS = 4
LENGTH = 3
RATE = 0.1
"""Rows in the batch of each data-parallel rank, tokens in a row, and the learning rate."""
TIED = {"head.weight": "embed.weight"}
DATA = torch.randint(VOCABULARY, (4096, LENGTH + 1), generator=torch.Generator().manual_seed(0))


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.ones(1))
        self.up = nn.Linear(WIDTH, HIDDEN)
        self.down = nn.Linear(HIDDEN, WIDTH)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.scale * self.down(self.up(x).tanh())


class Mixture(nn.Module):
    """Every expert sees every token. With `first` set, this rank has some of the experts, from that one on."""

    def __init__(self, *, stacked: bool) -> None:
        super().__init__()
        self.router = nn.Linear(WIDTH, EXPERTS)
        self.first: int | None = None
        if stacked:
            self.experts: Any = nn.Parameter(0.3 * torch.randn(EXPERTS, WIDTH, WIDTH))
        else:
            self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(EXPERTS))

    def forward(self, x: Tensor) -> Tensor:
        gates = self.router(x).softmax(-1)
        if self.first is None:
            return x + self._mix(x, gates)
        gates = _gathered(gates)[..., self.first :]
        return x + _Summed.apply(self._mix(_gathered(x), gates))[dist.get_rank()]

    def _mix(self, x: Tensor, gates: Tensor) -> Any:
        experts = self.experts.to_local() if hasattr(self.experts, "to_local") else self.experts
        outputs = (expert(x) if callable(expert) else x @ expert for expert in experts)
        return sum(gates[..., index, None] * output for index, output in enumerate(outputs))


class _Summed(torch.autograd.Function):
    """The sum over all ranks."""

    @staticmethod
    def forward(_: Any, x: Tensor) -> Tensor:
        total = x.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return _Summed.forward(context, gradient)


def _gathered(x: Tensor) -> Any:
    return _Summed.apply(torch.stack([x * (rank == dist.get_rank()) for rank in range(dist.get_world_size())]))


class Net(nn.Module):
    """A language model with a tied head. A pipeline stage lacks some of its parts. experts: "" | list | stack."""

    def __init__(self, seed: int, experts: str = "") -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.embed: Any = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleDict({str(index): Layer() for index in range(LAYERS)})
        if experts:
            self.layers["1"] = Mixture(stacked=experts == "stack")
        self.head: Any = nn.Linear(WIDTH, VOCABULARY, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("version", torch.tensor([seed]))

    def forward(self, x: Tensor) -> Tensor:
        for part in (self.embed, *self.layers.values(), self.head):
            x = x if part is None else part(x)
        return x


def loss_of(logits: Tensor, targets: Tensor) -> Tensor:
    return nn.functional.cross_entropy(logits.float().flatten(0, 1), targets.flatten())


def experts_of(how: str) -> str:
    """Return the kind of experts that a job's model has."""
    if "experts" not in how:
        return ""
    return "list" if "list" in how else "stack"


@dataclass
class Job:
    """A rank's model, its arguments for `atoll.join`, and its training step."""

    model: Any
    arguments: dict[str, Any] = field(default_factory=dict)
    reduce: Callable[[], None] = lambda: None
    """Completes the gradients."""

    def __post_init__(self) -> None:
        self.optimizer = torch.optim.SGD(self.parameters(), lr=RATE)

    def parameters(self) -> list[nn.Parameter]:
        return list(self.model.parameters())

    def backward(self, rows: Tensor) -> Tensor | None:
        loss = loss_of(self.model(rows[:, :-1]), rows[:, 1:])
        loss.backward()
        return loss.detach()

    def step(self, rows: Tensor) -> Tensor | None:
        """Train on a batch. Returns the loss from before the step, if this rank has it."""
        self.optimizer.zero_grad()
        loss = self.backward(rows)
        self.reduce()
        self.optimizer.step()
        return loss


@dataclass
class Pipeline(Job):
    """A pipeline-parallel job. `model` is the list of this rank's stages."""

    schedule: Any = None

    def parameters(self) -> list[nn.Parameter]:
        return [parameter for stage in self.model for parameter in stage.submod.parameters()]

    def backward(self, rows: Tensor) -> Tensor | None:
        losses: list[Tensor] = []
        inputs = [rows[:, :-1]] if any(stage.is_first for stage in self.model) else []
        targets = {"target": rows[:, 1:], "losses": losses} if any(stage.is_last for stage in self.model) else {}
        self.schedule.step(*inputs, **targets)
        return torch.stack(losses).mean().detach() if losses else None


class Zero(Job):
    def __init__(self, net: Net, stage: int, variant: str) -> None:
        deepspeed = import_deepspeed()
        zero = {"stage": stage, "stage3_param_persistence_threshold": 20, "stage3_prefetch_bucket_size": 1000}
        zero |= {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
        zero["memory_efficient_linear"] = False  # It rounds differently from nn.Linear.
        config = {"train_micro_batch_size_per_gpu": ROWS, "zero_optimization": zero, "gradient_clipping": 0.0}
        config |= {"zero_allow_untested_optimizer": True, "bf16": {"enabled": "bf16" in variant}}
        if "offload" in variant:
            zero["offload_optimizer"] = {"device": "cpu"}
            config["zero_force_ds_cpu_optimizer"] = False
        if "fp32 gradients" in variant:  # DeepSpeed has another optimizer for this.
            config["data_types"] = {"grad_accum_dtype": "fp32"}
        optimizer = torch.optim.SGD(net.parameters(), lr=RATE)
        self.model, self.optimizer, *_ = deepspeed.initialize(model=net, optimizer=optimizer, config=config)
        self.arguments = {}

    def step(self, rows: Tensor) -> Tensor:
        loss = loss_of(self.model(rows[:, :-1]), rows[:, 1:])
        self.model.backward(loss)
        self.model.step()
        return loss.detach()


def import_deepspeed() -> Any:
    """Return DeepSpeed, set up for CPUs without a compiler."""
    os.environ["DS_ACCELERATOR"] = "cpu"
    warnings.simplefilter("ignore", FutureWarning)
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    return deepspeed


def _mesh(**sizes: int) -> Any:
    from torch.distributed.device_mesh import init_device_mesh

    return init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))


def _tensor_parallel(net: Net, mesh: Any) -> None:
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    for layer in net.layers.values():
        parallelize_module(layer, mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})


def _fully_shard(net: Net, mesh: Any) -> None:
    from torch.distributed.fsdp import fully_shard

    for module in (*net.layers.values(), net):
        fully_shard(module, mesh=mesh)


def _averaging(net: Net, group: Any = None) -> Callable[[], None]:
    def reduce() -> None:
        for name, parameter in net.named_parameters():
            gradient = parameter.grad.to_local() if hasattr(parameter.grad, "to_local") else parameter.grad
            if "experts" not in name:  # An expert already processes the tokens of all ranks.
                dist.all_reduce(gradient, group=group)
            gradient /= dist.get_world_size(group)

    return reduce


def _meshes(net: Net, how: str, count: int) -> Job:
    """FSDP2, HSDP, DDP or averaged replicas, possibly over tensor parallelism."""
    model_ranks = 2 if "tp" in how else 1
    replicas = 2 if "hsdp" in how else 1
    mesh = _mesh(replicas=replicas, shards=count // model_ranks // replicas, tp=model_ranks)
    if "tp" in how:
        _tensor_parallel(net, mesh["tp"])
    if "ddp" in how:
        return Job(nn.parallel.DistributedDataParallel(net), {"data_group": mesh["shards"]})
    declared = {"data_group": mesh["replicas", "shards"]} if "tp" in how else {}
    if "sdp" not in how:
        return Job(net, declared, _averaging(net, mesh.get_group("shards")))
    _fully_shard(net, mesh["replicas", "shards"] if "hsdp" in how else mesh["shards"])
    return Job(net, declared)


def _any_placement(net: Net) -> Job:
    """Ranks with the same batch hold several blocks of a weight, and gather it for each forward pass."""
    from torch.distributed.tensor import Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard

    mesh = _mesh(a=2, b=2)
    kinds = [_StridedShard(1, split_factor=2), Shard(0)], [Shard(1), Shard(1)], [Replicate(), Shard(0)]
    for layer, placements in zip(net.layers.values(), kinds, strict=False):
        up = layer.up
        up.weight = nn.Parameter(distribute_tensor(up.weight.detach(), mesh, placements, src_data_rank=None))
        up.forward = lambda x, up=up: nn.functional.linear(x, up.weight.full_tensor(), up.bias)
    return Job(net, {"data_group": dist.new_subgroups(1)[0]})


def _experts(net: Net, how: str, count: int) -> Job:
    from torch.distributed.tensor import Shard, distribute_tensor

    mixture: Any = net.layers["1"]
    mixture.first = dist.get_rank() * EXPERTS // count
    own = mixture.experts[mixture.first : mixture.first + EXPERTS // count]
    if "dtensor" in how:
        own = distribute_tensor(mixture.experts.detach(), _mesh(ep=count), [Shard(0)], src_data_rank=None)
    mixture.experts = own if "list" in how else nn.Parameter(own.detach().clone())
    declared = {"data_group": dist.group.WORLD} if "dtensor" in how else {"experts": {"*.experts": dist.group.WORLD}}
    return Job(net, {} if "undeclared" in how else declared, _averaging(net))


def _stage(net: Net, index: int, count: int) -> Net:
    stage = copy.deepcopy(net)
    stage.layers = nn.ModuleDict(
        {key: layer for key, layer in stage.layers.items() if int(key) * count // LAYERS == index}
    )
    stage.embed = stage.embed if index == 0 else None
    stage.head = stage.head if index == count - 1 else None
    return stage


def _pipeline(net: Net, how: str, count: int) -> Job:
    """Two ranks with one stage each, or with two: interleaved, or as a V, whose first rank has both ends."""
    from torch.distributed import pipelining

    mesh = _mesh(stages=2, shards=count // 2)
    rank = mesh.get_local_rank("stages")
    group = mesh.get_group("stages")
    schedule = pipelining.ScheduleGPipe
    indices = [rank]
    if "interleaved" in how:
        schedule = pipelining.ScheduleInterleaved1F1B
        indices = [rank, rank + 2]
    elif "v" in how.split():
        schedule = pipelining.ScheduleZBVZeroBubble
        indices = [rank, 3 - rank]
    total = 2 * len(indices)
    modules = [_stage(net, index, total) for index in indices]
    if "fsdp" in how:
        for module in modules:
            _fully_shard(module, mesh["shards"])
    stages = [
        pipelining.PipelineStage(module, index, total, torch.device("cpu"), group=group)
        for module, index in zip(modules, indices, strict=True)
    ]

    def tie() -> None:
        ends = [part.weight.grad for module in modules for part in (module.embed, module.head) if part is not None]
        gradients = [gradient.to_local() if hasattr(gradient, "to_local") else gradient for gradient in ends]
        summed = torch.stack(gradients).sum(0) if gradients else torch.zeros(VOCABULARY, WIDTH)
        dist.all_reduce(summed, group=group)
        for gradient in gradients:
            gradient.copy_(summed)

    return Pipeline(stages, {"tied": TIED}, tie, schedule(stages if total > 2 else stages[0], 4, loss_of))


def job_of(how: str, count: int, seed: int = 0) -> Job:
    """Return this rank's part of a job of `count` ranks."""
    net = Net(seed, experts_of(how))
    net.layers["2"].requires_grad_("fixed" not in how)
    if how.startswith("zero"):
        return Zero(net, int(how[4]), how)
    if "muon" in how:
        job = Job(net) if count == 1 else _meshes(net, how, count)
        job.optimizer = make_optimizer(net, lr=0.02, weight_decay=0.0, inner="muon")
        return job
    if count == 1:
        return Job(net)
    if "any placement" in how:
        return _any_placement(net)
    if "experts" in how:
        return _experts(net, how, count)
    if "pipeline" in how:
        return _pipeline(net, how, count)
    return _meshes(net, how, count)


def rank(
    address: str,
    number: int,
    count: int,
    meet: str,
    how: str,
    local_steps: int = 0,
    machines: int = 1,
    step_s: float = 0.0,
    join: dict[str, Any] | None = None,
    load: str = "",
) -> int:
    """Train in a run, or load a model file. Ends with the loss of a fixed batch.

    local_steps: train this many steps before the first call of `learner.step`, and then freeze the weights. The
    learner's work then does not depend on the timing of the merges.
    """
    os.environ |= {"ATOLL_MACHINE": str(number * machines // count), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    os.environ |= {"RANK": str(number), "LOCAL_RANK": "0", "WORLD_SIZE": str(count)}
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.FileStore(meet, count), rank=number, world_size=count)
    if "streams" in how:
        imitate_gpu(number)
    job = Job(Net(0)) if "too late" in how else job_of(how, count)
    if "divided" in how:
        from torch.distributed.optim import ZeroRedundancyOptimizer

        job.optimizer = ZeroRedundancyOptimizer(job.model.parameters(), torch.optim.AdamW)
    if "decay" in how:
        for group in job.optimizer.param_groups:
            group.update(lr=0.01, weight_decay=0.2, decoupled_weight_decay=True)
        patch.object(LearnerFragment, "count_decay", lambda _, decay: emit("decay", by_name=decay)).start()
    try:
        if load:
            job.arguments.pop("data_group", None)
            atoll.load(job.model, load, **job.arguments)
        else:
            options = atoll.JoinOptions(**join or {})
            name = how.replace(" ", "-")
            learner = atoll.join(job.model, job.optimizer, address, name=name, options=options, **job.arguments)
            if "too late" in how:
                job = Zero(job.model, int(how[4]), how)
            _train(job, learner, local_steps, step_s)
    except AtollError as error:
        emit("failed", error=type(error).__name__, text=str(error))
        return 1
    loss = job.step(DATA[:ROWS])
    emit("done", loss=None if loss is None else loss.item())
    dist.destroy_process_group()
    return 0


@contextlib.contextmanager
def _frozen(job: Job) -> Iterator[None]:
    job.model.requires_grad_(False)
    yield
    job.model.requires_grad_(True)


def _train(job: Job, learner: atoll.Learner, local_steps: int, step_s: float) -> None:
    batches = learner.batches(torch.utils.data.DataLoader(range(len(DATA)), batch_size=ROWS, shuffle=True))
    loss = None
    for rows in itertools.islice(batches, local_steps):
        loss = job.step(DATA[rows])
        emit("trained", rows=rows.tolist())
    if local_steps:
        for group in job.optimizer.param_groups:
            group["lr"] = 0.0
    for rows in batches:
        loss = job.step(DATA[rows])
        time.sleep(step_s)
        with _frozen(job) if "frozen" in learner.name else contextlib.nullcontext():
            learner.step(ROWS * LENGTH, loss)
        emit("step", n=learner.steps)
