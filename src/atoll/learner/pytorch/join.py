"""`atoll.join`: checks the arguments, then builds a learner of one process or of several ranks."""

from __future__ import annotations

import contextlib
import gc
import os
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

import torch
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.api import running_learners
from atoll.learner.driver import Rank
from atoll.learner.join import JoinArguments, Prepared, prepare, prepare_process, start_driver
from atoll.learner.options import DEFAULTS, JoinOptions
from atoll.learner.process.connection import Connection
from atoll.learner.pytorch.api import Learner
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.arguments import (
    check_model,
    check_optimizers,
    limit_threads,
    name_of_rank,
    optimizers_of,
    warn_of_environment,
    warn_of_local_state,
    warn_of_optimizers,
)
from atoll.learner.pytorch.copy_path import copies_setting
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.local_tensors import reshard
from atoll.learner.pytorch.ranks.blocks import Share
from atoll.learner.pytorch.ranks.follower import Follower
from atoll.learner.pytorch.ranks.leader import Leader
from atoll.learner.pytorch.ranks.rendezvous import RankInfo, check_parallel, group_of, rendezvous
from atoll.learner.pytorch.schedules import torch_scheduler
from atoll.learner.step_timers import Timers
from atoll.protocol.config import length_of

Optimizers: TypeAlias = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]


@contextlib.contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Disable garbage collection during setup, which creates several objects per tensor."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def join(
    model: nn.Module,
    optimizer: Optimizers,
    address: str | None = None,
    *,
    epochs: float | None = None,
    steps: int | None = None,
    tokens: int | None = None,
    scheduler: Any = None,
    name: str | None = None,
    shared: bool = True,
    data_weight: float | None = None,
    process_group: Any = None,
    timeout_s: float = 60.0,
    options: JoinOptions = DEFAULTS,
) -> Learner:
    """Join a run. Returns when the model holds the run's parameters.

    Args:
        model: The model to train. Parameters with `requires_grad` are exchanged.
        optimizer: Your optimizer, or a list of several. Atoll does not change it.
        address: A join ticket, HOST:PORT of the syncer, or the run's directory on a shared disk. Default: `ATOLL_JOIN`,
            which `atoll run` sets and prints. A ticket contains the token and the syncer's certificate. For HOST:PORT
            they come from the folder in `ATOLL_CREDENTIALS`.
        epochs: Length of the run in passes of all learners together over the data. Each loop over `learner.batches`
            then ends with the run's epoch. A length on the command line wins, and then that of the first learner.
        steps: Length of the run in optimizer steps of the fastest learner, instead of `epochs`.
        tokens: Length of the run in tokens of all learners together, instead of `epochs`.
        scheduler: A learning rate scheduler that should follow the run. See `Learner.follow`.
        name: Name of this learner in the run. Default: `ATOLL_NAME`, or one made of the host's name.
        shared: Set this to False on all learners if each has its own data. They then have equal weights in the merges,
            however fast they are.
        data_weight: With `shared=False`, this learner's weight relative to the others, such as `len(dataset)`. Pass it
            on all learners or on none.
        process_group: The ranks of this learner, as a process group or a mesh of one dimension. Default: all ranks of
            `torch.distributed`. All of them call `join` and are one learner (docs/guide/multi-gpu.md).
        timeout_s: Seconds to wait for the syncer and the parameters, not counting transfers in progress.
        options: Settings that few scripts need.

    Returns:
        The learner. Call its `step` after each batch.

    Raises:
        ConfigError: An argument cannot work.
        JoinError: The run cannot be joined.
        RunOverError: The run has ended. Uncaught, this ends the script with status 0.
    """
    prepare_process()
    limit_threads()
    arguments = JoinArguments(address, name, shared, data_weight, timeout_s, options, length_of(steps, tokens, epochs))
    if options.one_learner_per_rank and process_group is not None:
        raise ConfigError("process_group= and one_learner_per_rank=True contradict each other; give one of them")
    arguments = replace(arguments, name=name or name_of_rank(one_learner_per_rank=options.one_learner_per_rank))
    if scheduler is not None:
        torch_scheduler(scheduler)
    learner = Learner(*_start(model, optimizer, arguments, process_group), arguments.length)
    if scheduler is not None:
        learner.follow(scheduler)
    return learner


def _start(model: nn.Module, optimizer: Any, arguments: JoinArguments, process_group: Any) -> tuple[LocalModel, Rank]:
    group = None if arguments.options.one_learner_per_rank else group_of(process_group, model)
    if group is None:
        local, prepared = _prepare(model, optimizer, arguments, leads=True)
        return local, start_driver(local.backend, prepared, partial(_attach, local))
    prepare_rank = partial(_prepare, model, optimizer, arguments, leads=group.rank == 0)
    (local, prepared), connections = rendezvous(group, prepare_rank, lambda found: _rank_info(*found, arguments.name))
    if group.rank == 0:
        return local, Leader(local, prepared, connections)
    return local, Follower(local, prepared, connections, group)


@_without_garbage_collection()
def _prepare(model: nn.Module, optimizer: Any, arguments: JoinArguments, *, leads: bool) -> tuple[LocalModel, Prepared]:
    check_model(model)
    check_parallel(model)
    reshard(model)
    _check_not_joined(model)
    check_optimizers(model, optimizers := optimizers_of(optimizer))
    copies_setting()
    backend = TorchBackend(model, arguments.options.buffers)
    prepared = prepare(backend.specs(), arguments, leads=leads)
    if leads:
        warn_of_environment()
        warn_of_local_state(model, prepared.setup.tensors)
        warn_of_optimizers(optimizers)
    return LocalModel(backend, optimizers, arguments.options.gpu_buffer_bytes), prepared


@_without_garbage_collection()
def _attach(local: LocalModel, connection: Connection, timers: Timers) -> ActionExecutor:
    share = Share.whole_model(connection.layout)
    local.attach(share, connection.settings, connection.client.memory, dict(connection.welcome.constants), leads=True)
    return ActionExecutor(local.begin, timers, async_copies=local.backend.gpu_copies is not None)


def _rank_info(local: LocalModel, prepared: Prepared, name: str | None) -> RankInfo:
    """Describe what must be equal on all ranks of a learner."""
    tensors, name = prepared.setup.tensors, name or os.environ.get("ATOLL_NAME")
    values = sum(tensor.size for tensor in tensors)
    device = " and ".join(sorted({device.type for device in local.backend.devices}))
    return RankInfo(
        host="",
        model=f"{len(tensors)} tensors with {values:,} values ({prepared.setup.fingerprint[:8]}) on {device}",
        optimizers=", ".join(f"{type(o).__name__} in {len(o.param_groups)} groups" for o in local.optimizers),
        options={"address": prepared.setup.address} | ({"name": name} if name else {}),
    )


def _check_not_joined(model: nn.Module) -> None:
    for other in running_learners():
        if isinstance(other, Learner) and other.shares_parameters(model):
            raise ConfigError(
                f"this model already trains as learner {other.name!r}; close that learner before joining again, or "
                "pass --no-attach if `atoll run` has attached to its Trainer"
            )
