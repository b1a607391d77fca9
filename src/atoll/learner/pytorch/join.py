"""`atoll.join`: checks the arguments, then builds a learner of one process or of several ranks."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import nn

from atoll.common.script_state import JOINED, report_state
from atoll.common.stdio import open_missing
from atoll.common.units import quantity
from atoll.errors import ConfigError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.driver import JoinedLearner, joined_learners
from atoll.learner.model_fragments import ModelFragments
from atoll.learner.options import JoinOptions, check_waits
from atoll.learner.process.connection import Connection, connect, run_over
from atoll.learner.process.default_name import hold_default_name
from atoll.learner.process.signals import load_shutdown_timeout_s
from atoll.learner.pytorch.checks.arguments import (
    check_model,
    check_name,
    check_optimizers,
    check_process,
    limit_threads,
    name_from_environment,
    optimizers_of,
    warn_of_environment,
    warn_of_local_state,
    warn_of_optimizers,
    warn_of_precision,
)
from atoll.learner.pytorch.checks.model_monitor import ModelMonitor
from atoll.learner.pytorch.data_order import data_choice_of
from atoll.learner.pytorch.gpu.fragment_copies import gpu_copies_of
from atoll.learner.pytorch.local_tensors import local_of, reshard
from atoll.learner.pytorch.names import specs_of
from atoll.learner.pytorch.optimizer_steps import OptimizerSteps
from atoll.learner.pytorch.ranks.follower import FollowingLearner
from atoll.learner.pytorch.ranks.leader import LeadingLearner, RankGroup, group_executor
from atoll.learner.pytorch.ranks.messages import Failed
from atoll.learner.pytorch.ranks.rendezvous import Connections, Group, RankInfo, check_parallel, group_of, rendezvous
from atoll.learner.step_timers import Timers
from atoll.protocol.agent_pipe import Setup
from atoll.protocol.sites import name_at
from atoll.protocol.ticket import OVER, Access, access_to, is_over, is_path, is_ticket, site_of, source_of
from atoll.storage.step_log import SessionLogs, check_folder
from atoll.tensors.layout import check_tensors, fingerprint

RESTARTS = "TORCHELASTIC_RESTART_COUNT"
"""Environment variable that torchrun sets."""
NAME_WAIT_S = 60.0
"""Seconds that a process which torchrun restarted waits for its name: the lease of its last session must expire."""
DEFAULTS = JoinOptions()
Optimizers: TypeAlias = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]


class Prepared(NamedTuple):
    """Everything that `atoll.join` decides before it connects."""

    setup: Setup
    timeout_s: float
    logs: SessionLogs
    options: JoinOptions
    optimizer_steps: OptimizerSteps

    @property
    def gpu_buffer_bytes(self) -> int:
        """`JoinOptions.gpu_buffer_limit` in bytes."""
        return int(quantity(self.options.gpu_buffer_limit, "size", "gpu_buffer_limit"))

    @property
    def for_learner(self) -> tuple[SessionLogs, OptimizerSteps, float]:
        """The last arguments of `JoinedLearner`."""
        return self.logs, self.optimizer_steps, self.options.offline_timeout_s


@contextlib.contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Create some objects for each tensor without a search through all of them after every few hundred."""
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
    name: str | None = None,
    shared: bool = True,
    data_weight: float | None = None,
    process_group: Any = None,
    timeout_s: float = 60.0,
    options: JoinOptions = DEFAULTS,
) -> JoinedLearner | FollowingLearner:
    """Join a run. Returns when the model holds the run's parameters.

    Args:
        model: The model to train. Parameters with `requires_grad` are exchanged.
        optimizer: Your optimizer, or a list of several. Atoll does not change it.
        address: A join ticket, HOST:PORT of the syncer, or the run's directory on a shared disk. Default: `ATOLL_JOIN`,
            which `atoll run` sets and prints; then `ATOLL_ADDRESS`. A ticket contains the token and the syncer's
            certificate. For HOST:PORT they come from `ATOLL_TOKEN` or `ATOLL_TOKEN_FILE`, and
            `ATOLL_TLS_CERT`.
        name: Name of this learner in the run. Default: `ATOLL_NAME`, or one made of the host's name.
        shared: Set this to False on all learners if each has its own data. They then have equal weights in the merges,
            however fast they are.
        data_weight: With `shared=False`, this learner's weight relative to the others, such as `len(dataset)`. Pass it
            on all learners or on none.
        process_group: The ranks of this learner, as a process group or a mesh of one dimension. Default: all ranks of
            `torch.distributed`. All of them call `join` and are one learner (docs/guide/multi-gpu.md).
        timeout_s: Seconds to wait for the syncer and the parameters, not counting transfers in progress.
        options: Settings that few scripts need.

    Raises:
        ConfigError: An argument cannot work.
        JoinError: The run cannot be joined.
        RunOverError: The run has ended. Uncaught, this ends the script with status 0.
    """
    check_process()
    open_missing()  # a daemon may have closed them, and the agent's pipe would get their numbers
    report_state(JOINED)
    limit_threads()
    if not isinstance(options, JoinOptions):
        raise ConfigError(f"options={options!r:.60} must be atoll.JoinOptions(...)")
    if options.one_learner_per_rank and process_group is not None:
        raise ConfigError("process_group= and one_learner_per_rank=True contradict each other; give one of them")
    data_choice = data_choice_of(shared, data_weight)
    group = None if options.one_learner_per_rank else group_of(process_group)
    source = source_of(address)
    named = name is not None
    name = name or name_from_environment(one_learner_per_rank=options.one_learner_per_rank)

    @_without_garbage_collection()
    def prepare() -> Prepared:
        check_model(model)
        check_parallel(model)
        reshard(model)
        check_no_other(model)
        check_optimizers(model, optimizers_of(optimizer))
        options.check()
        check_waits(timeout_s=timeout_s)
        if source == OVER:  # read from a ticket file
            raise run_over("", "the run is over")
        access = Access(source) if is_path(source) else access_to(source)
        if is_path(source) and is_over(source):
            raise run_over(source, "the run is over")
        tensors = specs_of(model, options.buffers)
        check_tensors(tensors)
        leads = group is None or group.rank == 0
        if leads:
            warn_of_environment()
            warn_of_local_state(model, tensors)
            warn_of_precision(tensors)
            warn_of_optimizers(optimizers_of(optimizer))
        folder = check_folder(options.step_log_dir or os.environ.get("ATOLL_STEP_LOGS"))
        called = name or (hold_default_name() if leads else "follower")
        check_name(called)
        called = name_at(called, site_of(source))
        if not named and any(other.open and other.name == called for other in joined_learners()):
            raise ConfigError(
                f"this script is learner {called!r} already; close that one before joining again. To train two models "
                "together, join with one module that holds both, such as torch.nn.ModuleList([a, b])"
            )
        logs = SessionLogs(folder, called)
        load_shutdown_timeout_s()
        restarted = os.environ.get(RESTARTS, "0") != "0"
        name_wait_s = options.name_wait_s if options.name_wait_s is not None else NAME_WAIT_S * restarted
        setup = Setup(
            address=access.address,
            run_id=options.run_id or access.run_id,
            name=called,
            fingerprint=fingerprint(tensors, options.compatibility_tag),
            tensors=tensors,
            extra=options.compatibility_tag,
            name_wait_ns=int(name_wait_s * 1e9),
            site=options.site,
            bytes_s=options.bytes_s,
            source=source if is_ticket(source) else "",
        )
        return Prepared(setup, timeout_s + name_wait_s, logs, options, OptimizerSteps(optimizers_of(optimizer)))

    learner = (
        _join_alone(model, prepare())
        if group is None
        else _join_as_one(group, model, optimizers_of(optimizer), prepare, name or "")
    )
    learner.data_choice = data_choice
    return learner


def _start(prepared: Prepared, build: Callable[[Connection, Timers], JoinedLearner]) -> JoinedLearner:
    """Connect, build the learner, and wait for the run's parameters. Leaves nothing behind if that fails."""
    deadline_s, timers = time.monotonic() + prepared.timeout_s, Timers()
    connection = connect(prepared.setup, deadline_s, timers)
    try:
        with _without_garbage_collection():
            learner = build(connection, timers)
        learner.start(deadline_s)
    except BaseException:
        connection.client.abandon()
        prepared.logs.close(wait_s=0.0)
        raise
    if sys.stderr is not None and sys.stderr.isatty():  # a person has started this script
        told = f"atoll: joined run {learner.settings.run_id} as {learner.name!r}, at {learner.progress:.0%}"
        print(told, file=sys.stderr, flush=True)
    return learner


def _join_alone(model: nn.Module, prepared: Prepared) -> JoinedLearner:
    def build(connection: Connection, timers: Timers) -> JoinedLearner:
        layout, payload, memory = connection.layout, connection.settings.payload, connection.client.memory
        copies = gpu_copies_of(model, payload, memory, prepared.gpu_buffer_bytes)
        fragments = ModelFragments(model, layout, payload, memory, copies)
        executor = ActionExecutor(fragments, ModelMonitor(model, layout), timers, async_copies=copies is not None)
        return JoinedLearner(model, connection, executor, timers, *prepared.for_learner)

    return _start(prepared, build)


def _lead(model: nn.Module, prepared: Prepared, connected: Connections) -> JoinedLearner:
    group = RankGroup(connected.links, connected.blocks)

    def build(connection: Connection, timers: Timers) -> JoinedLearner:
        executor = group_executor(
            model,
            connection,
            timers,
            group,
            exact_loss=prepared.logs.wanted,
            gpu_buffer_bytes=prepared.gpu_buffer_bytes,
        )
        return LeadingLearner(group, model, connection, executor, timers, *prepared.for_learner)

    try:
        return _start(prepared, build)
    except BaseException as error:
        group.send(Failed.of(error))
        group.close()
        raise


def _join_as_one(
    group: Group, model: nn.Module, optimizers: list[Any], prepare: Callable[[], Prepared], name: str
) -> JoinedLearner | FollowingLearner:
    """Join as one rank of a learner. name: the one that was given to `join`, which must be equal on all ranks."""

    def info_of(prepared: Prepared) -> RankInfo:
        tensors = prepared.setup.tensors
        values = sum(tensor.size for tensor in tensors)
        device = " and ".join(sorted({local_of(parameter).device.type for parameter in model.parameters()}))
        return RankInfo(
            host="",
            model=f"{len(tensors)} tensors with {values:,} values ({prepared.setup.fingerprint[:8]}) on {device}",
            optimizers=", ".join(f"{type(o).__name__} in {len(o.param_groups)} groups" for o in optimizers),
            options={"address": prepared.setup.address} | ({"name": name} if name else {}),
        )

    prepared, connected = rendezvous(group, prepare, info_of)
    if group.rank == 0:
        return _lead(model, prepared, connected)
    return FollowingLearner(
        model, prepared.setup, connected, group, prepared.optimizer_steps, prepared.gpu_buffer_bytes
    )


def check_no_other(model: nn.Module) -> None:
    """Raise ConfigError if another learner of this process trains parameters of this model."""
    for other in joined_learners():
        if other.open and other.exchanges(model):
            raise ConfigError(
                f"this model already trains as learner {other.name!r}; close that learner before joining again"
            )
