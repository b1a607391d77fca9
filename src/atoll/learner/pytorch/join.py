"""`atoll.join`: checks the arguments, then builds a learner of one process or of several ranks."""

import contextlib
import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.api import running_learners
from atoll.learner.arguments import JoinArguments, loop_batch_of
from atoll.learner.endings import report_failed_join
from atoll.learner.exchange.action_executor import ActionExecutor
from atoll.learner.exchange.driver import Rank
from atoll.learner.exchange.host_memory import check_host_memory, check_single_process
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.join import prepare_join, prepare_process, start_driver
from atoll.learner.options import DEFAULTS, JoinOptions
from atoll.learner.process.connection import Connection
from atoll.learner.pytorch.api import Learner
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.arguments import (
    check_model,
    check_optimizers,
    check_own_weights,
    check_stored_precision,
    limit_threads,
    name_of_rank,
    optimizers_of,
    warn_of_environment,
)
from atoll.learner.pytorch.checks.settings import settings_of
from atoll.learner.pytorch.config_changes import config_changes
from atoll.learner.pytorch.copy_path import copies_setting
from atoll.learner.pytorch.data.workers import protect_workers
from atoll.learner.pytorch.frozen import frozen_role, mark_untrained
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.optim.decay import warn_of_unknown_decay
from atoll.learner.pytorch.optim.hyperparameters import warn_of_fixed_lr
from atoll.learner.pytorch.optim.schedules import torch_scheduler
from atoll.learner.pytorch.optim.stated_values import read_stated_values
from atoll.learner.pytorch.parallel import zero
from atoll.learner.pytorch.parallel.collectives import Group, group_of
from atoll.learner.pytorch.parallel.data_group import data_place_of
from atoll.learner.pytorch.parallel.local_tensors import reshard
from atoll.learner.pytorch.parallel.parallelism import GlobalNames, module_of
from atoll.learner.pytorch.solo import SoloLearner
from atoll.learner.ranks.base_parts import signatures_of
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.follower import FollowerRank
from atoll.learner.ranks.leader import LeaderRank
from atoll.learner.ranks.machine_memory import bytes_by_machine
from atoll.learner.ranks.rendezvous import Connections
from atoll.learner.ranks.routes import BlockRoute
from atoll.learner.ranks.union import Role, assign_roles
from atoll.protocol.config import RunConfig, length_of
from atoll.protocol.ticket import is_off
from atoll.tensors.layout import Layout

type Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]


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


@report_failed_join()
def join(
    model: nn.Module | Any,
    optimizer: Optimizers,
    address: str | None = None,
    *,
    epochs: float | None = None,
    steps_per_epoch: int | None = None,
    steps: int | None = None,
    tokens: int | None = None,
    batch_tokens: int | None = None,
    micro_batch_tokens: int | None = None,
    elastic: bool = False,
    resumed_step: int = 0,
    scheduler: Any = None,
    name: str | None = None,
    shared: bool = True,
    data_weight: float | None = None,
    process_group: Any = None,
    data_group: Any = None,
    experts: Mapping[str, Any] | None = None,
    tied: Mapping[str, str] | None = None,
    timeout_s: float = 60.0,
    options: JoinOptions = DEFAULTS,
) -> Learner:
    """Join a run. Returns when the model holds the run's parameters, and the run has begun.

    With `ATOLL_JOIN=off`, there is no run: the script trains alone, with its whole batch.

    Args:
        model: The model to train, a DeepSpeed engine, or this rank's pipeline stage or a list of them. Parameters count
            as frozen unless an optimizer trains them. Frozen ones are shared too, unless they belong to a base model.
        optimizer: Your optimizer, or a list of several. In a short run by epochs, see `Learner.lr_factor`.
        address: A join ticket, HOST:PORT of the syncer, or the run's directory on a shared disk. Default: `ATOLL_JOIN`,
            which `atoll run` sets. A ticket contains the token and the syncer's certificate. For HOST:PORT
            they come from the folder in `ATOLL_CREDENTIALS`.
        epochs: Length of the run in passes of all learners together over the data. Each loop over `learner.batches`
            then ends with the run's epoch. A length on the command line wins, and then that of the first learner.
        steps_per_epoch: Optimizer steps in one pass over your loader, usually `len(loader)`. Atoll needs it to
            recognize a short run by epochs, which merges more often.
        steps: Length of the recipe in steps, instead of `epochs`. Without `batch_tokens`, the run lasts for this many
            steps of its fastest learner.
        tokens: Length of the run in tokens of all learners together, instead of `epochs`.
        batch_tokens: Tokens in one step of your data-parallel recipe, including padding and masked tokens. This site
            then gets its share as `Learner.accumulation`, Atoll translates the optimizer, and the run lasts for the
            recipe's tokens. A stated batch means pretraining, unless the owner gives `--purpose` or `--init`.
            `--recipe-batch-tokens` replaces this value.
        micro_batch_tokens: Tokens in one forward pass of one data-parallel rank. Pass it with `batch_tokens`.
        elastic: The loop reads `Learner.accumulation` anew for every step. It then takes another share without a
            restart when sites come or go.
        resumed_step: Number of the script's newest checkpoint. `Learner.checkpoint_step` continues above it. With
            `ATOLL_JOIN=off`, and at the start of a run with `--adopt`, so does the schedule.
        scheduler: Your learning rate scheduler, which then follows the run. See `Learner.follow`. One that does not
            follow it stops the site, unless you set `JoinOptions.own_schedule`.
        name: Name of this learner in the run. Default: `ATOLL_NAME`, or one made of the host's name.
        shared: Set this to False on all learners if each has its own data. They then have equal weights in the merges,
            however fast they are.
        data_weight: With `shared=False`, this learner's weight relative to the others, such as `len(dataset)`. Pass it
            on all learners or on none.
        process_group: The ranks of this learner, as a process group or a mesh of one dimension. Default: all ranks of
            `torch.distributed`. All of them call `join` and are one learner (docs/guide/multi-gpu.md).
        data_group: The ranks that read different batches, as a process group or a mesh. Default: all ranks of a
            pipeline stage. Tensor, context and expert parallelism on a mesh need this argument.
        experts: Plain tensors that differ between ranks, such as `{"*.experts": expert_group}`. Each pattern names
            modules or parameters that are split evenly over the ranks of its group. The entries of a `ModuleList` are
            numbered across the ranks; all other tensors are concatenated along their first dimension.
        tied: Parameters of different pipeline stages that are one, such as `{"lm_head.weight": "embed.weight"}`.
        timeout_s: Seconds to wait for the syncer, and again for the parameters. Any progress restarts the second wait.
        options: Settings that few scripts need.

    Returns:
        The learner. Call its `step` after each batch.

    Raises:
        ConfigError: An argument cannot work.
        WasteError: The optimizer would overwrite the run's updates.
        JoinError: The run cannot be joined.
        RunOverError: The run has ended. Uncaught, this ends the script with status 0.
    """
    if not is_off():
        prepare_process()
        limit_threads()
        protect_workers()
    length = length_of(steps, tokens, epochs)
    arguments = JoinArguments(address, name, shared, data_weight, timeout_s, options, length, steps_per_epoch)
    batch = loop_batch_of(batch_tokens, micro_batch_tokens, elastic=elastic)
    arguments = replace(arguments, batch=batch, resumed_step=resumed_step)
    if options.one_learner_per_rank and process_group is not None:
        raise ConfigError("process_group= and one_learner_per_rank=True contradict each other; give one of them")
    arguments = replace(arguments, name=name or name_of_rank(one_learner_per_rank=options.one_learner_per_rank))
    if scheduler is not None:
        torch_scheduler(scheduler)
    deepspeed_scheduler = scheduler if zero.is_scheduler(scheduler) else zero.scheduler_of(model)
    model = module_of(model)
    if isinstance(model, nn.Module):
        arguments = replace(arguments, settings=settings_of(model) | config_changes(model))
    group = None if options.one_learner_per_rank else group_of(process_group, model)
    build_local_model = partial(
        _check_and_wrap_model,
        model,
        optimizer,
        deepspeed_scheduler,
        options,
        experts=experts,
        tied=tied,
        data_group=data_group,
    )
    if is_off():
        return cast(Learner, SoloLearner(build_local_model(leads=False), arguments, group))
    local, rank = _start_rank(build_local_model, arguments, group)
    learner = Learner(local, rank, arguments)
    if scheduler is not None:
        learner.follow(scheduler)
    return learner


def _start_rank(
    build_local_model: Callable[..., LocalModel], arguments: JoinArguments, group: Group | None
) -> tuple[LocalModel, Rank]:
    """Build this rank's `LocalModel` and join the run: as a single process, or as one rank of `group`."""
    if group is None:
        local = build_local_model(leads=True)
        with _without_garbage_collection():
            # A single process is a learner with one rank. Its role lists all tensors and blocks of the model.
            [role] = assign_roles([local.holding])
            base = signatures_of(local.holding.base)
            prepared = prepare_join(role.tensors, arguments, optimizer=local.traits, base=base)
        driver = start_driver(local.backend, prepared, partial(_attach, local, role), partial(_check_memory, role))
        return local, driver
    connections = Connections(group.rank, group.all_gather)
    leads = group.rank == 0
    rank_class = LeaderRank if leads else FollowerRank
    rank = rank_class(partial(build_local_model, leads=leads), arguments, connections)
    return cast(LocalModel, rank.local), rank


@_without_garbage_collection()
def _check_and_wrap_model(
    model: nn.Module,
    optimizer: Any,
    deepspeed_scheduler: Any,
    options: JoinOptions,
    *,
    experts: Any,
    tied: Any,
    data_group: Any,
    leads: bool,
) -> LocalModel:
    """Validate the model and its optimizers, and wrap this rank's part of them. Only rank 0 (`leads`) warns."""
    check_model(model)
    reshard(model)
    _check_not_joined(model)
    optimizers = optimizers_of(optimizer)
    check_optimizers(model, optimizers)
    mark_untrained(model, optimizers, exchange_frozen=options.exchange_frozen)
    if not is_off():
        check_own_weights(optimizers)
        check_stored_precision(model)
    copies_setting()  # This raises an error for a wrong value before anything is started.
    if options.exchange_frozen and any(map(zero.is_deepspeed, optimizers)):
        raise ConfigError("DeepSpeed cannot train parameters that are unfrozen later; omit exchange_frozen=True")
    frozen = frozen_role(model, exchange_frozen=options.exchange_frozen)
    backend = TorchBackend(model, options.buffers, GlobalNames(model, experts, tied), frozen=frozen)
    local = LocalModel(backend, optimizers, options.gpu_buffer_bytes, data_place_of(model, data_group))
    if not is_off():
        local.sample_base(options.local_frozen)
        stated = read_stated_values(optimizers, deepspeed_scheduler, may_add_groups=options.exchange_frozen)
        local.traits = local.traits._replace(hyperparameters=stated)
    if leads:
        warn_of_environment()
        warn_of_unknown_decay(optimizers)
        warn_of_fixed_lr(optimizers)
    return local


@_without_garbage_collection()
def _check_memory(role: Role, layout: Layout, settings: RunConfig) -> int:
    """Check the memory of a single process, and return its size in bytes. If it holds blocks, it needs a rank's."""
    if Share(layout, role.blocks).own == layout:
        return check_single_process(layout, settings)
    [needed_bytes] = bytes_by_machine(layout, settings, [BlockRoute()], [role.blocks], ["this"]).values()
    check_host_memory(needed_bytes)
    return needed_bytes


@_without_garbage_collection()
def _attach(local: LocalModel, role: Role, connection: Connection, timers: Timers) -> ActionExecutor:
    """Connect the model of a single process to the agent's memory, and return the executor for its copies."""
    share = Share(connection.layout, role.blocks)
    constants = dict(connection.welcome.constants)
    local.attach(
        share, connection.settings, connection.welcome.plan, connection.client.memory, constants, leads=True, alone=True
    )
    has_gpu_copies = local.backend.gpu_copies is not None
    return ActionExecutor(local.begin, timers, async_copies=has_gpu_copies, read_constants=local.read_constants)


def _check_not_joined(model: nn.Module) -> None:
    for other in running_learners():
        if isinstance(other, Learner) and other.shares_parameters(model):
            raise ConfigError(
                f"this model already trains as learner {other.name!r}; close that learner before joining again, or "
                "pass --no-attach if `atoll run` has attached to its Trainer"
            )
