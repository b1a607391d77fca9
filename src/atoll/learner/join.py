"""Joins a run with the model of any framework."""

import logging
import multiprocessing
import os
import re
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from atoll.common.limits import NAME_PATTERN
from atoll.common.script_events import Joining, has_launcher, report_event, report_line, report_warning
from atoll.common.script_state import ATTACH, DATA_WEIGHT, lender_pid, shares_data
from atoll.common.stdio import open_standard_descriptors
from atoll.common.units import format_quantity
from atoll.errors import ConfigError, JoinError, check_assertions
from atoll.learner.api import running_learners
from atoll.learner.arguments import SCRIPT_OPTIMIZER, JoinArguments, OptimizerTraits
from atoll.learner.backend import ModelBackend
from atoll.learner.data.usage import DataChoice, data_choice_of
from atoll.learner.exchange.action_executor import ActionExecutor
from atoll.learner.exchange.driver import Driver
from atoll.learner.exchange.host_memory import check_single_process
from atoll.learner.exchange.model_fragments import FastCopies, ModelFragments
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.initial_weights import take_declared_weights
from atoll.learner.notes import forget_notes, inform, note
from atoll.learner.options import JoinOptions, check_waits
from atoll.learner.process.connection import CheckMemory, CheckRanks, Connection, connect, no_other_ranks, run_over
from atoll.learner.process.default_name import NAME_LENGTH_MAX, hold_default_name
from atoll.learner.process.signals import load_shutdown_timeout_s
from atoll.learner.recipe_share import LoopShare, fetch_sites, share_of_loop, share_of_program
from atoll.plan.model_settings import parse_settings, with_settings
from atoll.plan.proposals import unmet_requests
from atoll.plan.saved_config import SAVED
from atoll.protocol.base_model import Signatures
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.hyperparameters import StatedValues, highest_rate, stated_values
from atoll.protocol.plan import describe_plan
from atoll.protocol.recipe import TINY_LR, Recipe
from atoll.protocol.site_link.agent_pipe import Setup
from atoll.protocol.sites import name_at
from atoll.protocol.ticket import OVER, Access, access_to, is_known_to_be_over, is_path, is_ticket, site_of, source_of
from atoll.protocol.wire_limits import check_specs_fit
from atoll.storage.directory.run_directory import check_version
from atoll.storage.logs.step_log import SessionLogs, check_folder
from atoll.tensors.layout import PARAMETER, TensorSpec, check_tensors, fingerprint

_log = logging.getLogger("atoll")
UNGUARDED = (
    "atoll.join was called in a worker that multiprocessing started, which runs the script again; put the script "
    'below `if __name__ == "__main__":`'
)
RESTARTS = "TORCHELASTIC_RESTART_COUNT"
"""Environment variable that torchrun sets."""
NAME_WAIT_S = 60.0
"""Seconds that a process restarted by torchrun waits for its name, until its last session times out."""
UNSUPPORTED_FRAMEWORKS = {
    "keras": "Keras",
    "tf_keras": "Keras",
    "tensorflow": "TensorFlow",
    "mlx": "MLX",
    "paddle": "Paddle",
}
"""Names of other frameworks, by their package."""
RESOLUTION = {"bfloat16": 256, "float16": 2048}
"""A value in one of these formats changes by at least 1/N of itself, or not at all. This is N."""


class PreparedJoin(NamedTuple):
    """Everything that `join` decides before it connects."""

    setup: Setup
    timeout_s: float
    logs: SessionLogs
    options: JoinOptions
    data_choice: DataChoice
    share: LoopShare
    resumed_step: int


def join_run(
    backend: ModelBackend, arguments: JoinArguments, copies: Callable[[str], FastCopies] | None = None
) -> Driver:
    """Join as a learner of one process. Returns when the model holds the run's parameters.

    Args:
        backend: The model.
        arguments: The script's arguments.
        copies: Returns background copies for a payload format. Default: plain copies.

    Raises:
        ConfigError: An argument cannot work.
        JoinError: The run cannot be joined.
    """

    def attach(connection: Connection, timers: Timers) -> ActionExecutor:
        payload = connection.settings.payload
        fast = None if copies is None else copies(payload)
        fragments = ModelFragments(backend, connection.layout, payload, connection.client.memory, fast)
        return ActionExecutor(fragments.begin, timers, async_copies=fast is not None)

    prepare_process()
    prepared = prepare_join(backend.specs(), arguments)
    return start_driver(backend, prepared, attach, check_single_process)


def prepare_process() -> None:
    """Make this process ready to start an agent. Raises JoinError in a worker that runs the user's script again."""
    check_assertions()
    # multiprocessing sets this attribute while a spawned worker imports the script.
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        report_line(UNGUARDED, is_local=True)  # The script itself sees only that its worker has died.
        raise JoinError(UNGUARDED)
    # A daemon may have closed the standard streams, and the agent's pipe would get their numbers.
    open_standard_descriptors()
    report_event(Joining())
    os.environ.pop(ATTACH, None)  # Other trainers of this process and of its children must not join too.
    forget_notes()
    _log.addFilter(report_warning)


def prepare_join(
    tensors: tuple[TensorSpec, ...],
    arguments: JoinArguments,
    *,
    leads: bool = True,
    optimizer: OptimizerTraits = SCRIPT_OPTIMIZER,
    data_ranks: int = 1,
    base: Signatures = (),
) -> PreparedJoin:
    """Check the arguments and the environment, and return everything that is needed to connect.

    Args:
        tensors: The model's tensors. Only the first rank needs them.
        arguments: The script's arguments.
        leads: Whether this is the learner's first rank.
        optimizer: What Atoll can change in the script's optimizers.
        data_ranks: The learner's ranks that read different batches.
        base: The signatures of its frozen parameters.
    """
    options = arguments.options
    source = source_of(arguments.address)
    options.check()
    check_waits(timeout_s=arguments.timeout_s)
    # This raises an error for a wrong value before anything is started.
    load_shutdown_timeout_s()
    data_choice = _data_choice(arguments)
    access = _resolve_access(source)
    if leads:
        check_tensors(tensors)
        check_specs_fit(tensors)
        if not has_lora(tensors):  # An adapter's steps are large compared to its weights, so a coarse dtype suffices.
            warn_of_coarse_dtypes(dtypes_of_layers(tensors))
    step_log_folder = check_folder(options.step_log_dir or os.environ.get("ATOLL_STEP_LOGS"))
    name_wait_s = _name_wait_s(options)
    extra = with_settings(options.compatibility_tag, arguments.settings)
    if leads:
        _note_omitted_settings(arguments.settings, extra)
    name = _choose_name(arguments.name, source, leads=leads)
    share = share_of_program(arguments)
    if arguments.batch is not None and leads:  # The other nodes may have no route to the syncer.
        share = share_of_loop(arguments, source, data_ranks, is_private=not data_choice.shared)
    divided_for = 0
    if leads and share.recipe is None and options.accumulation > 1 and data_choice.shared:
        divided_for = fetch_sites(source, arguments.timeout_s)
    declared = options.hyperparameters
    hyperparameters = optimizer.hyperparameters if declared is None else stated_values(declared.items())
    recipe = Recipe(
        accumulation=options.accumulation,
        scales_lr=optimizer.scales_lr and not options.keep_lr,
        tiny_steps=_has_tiny_steps(tensors, hyperparameters) if options.tiny_steps is None else options.tiny_steps,
        steps_per_epoch=arguments.steps_per_epoch or 0,
        private=not data_choice.shared,
        declared=_for_optimizer(share.recipe, optimizer),
        has_muon=optimizer.has_muon,
        has_adam=optimizer.has_adam,
        scales_decay=optimizer.scales_decay,
        can_restart=has_launcher(),
        divided_for=divided_for,
    )
    setup = Setup(
        address=access.address,
        run_id=options.run_id or access.run_id,
        name=name,
        fingerprint=fingerprint(tensors, extra),
        tensors=tensors,
        extra=extra,
        name_wait_ns=int(name_wait_s * 1e9),
        site=options.site,
        bytes_s=options.bytes_s,
        length=share.length,
        recipe=recipe,
        weights=take_declared_weights(arguments.resumed_step, arguments.recipe_length.steps),
        resumed_step=arguments.resumed_step,
        source=source if is_ticket(source) else "",
        lender_pid=lender_pid(),
        hyperparameters=hyperparameters,
        base=base,
    )
    logs = SessionLogs(step_log_folder, setup.name)
    timeout_s = arguments.timeout_s + name_wait_s
    return PreparedJoin(setup, timeout_s, logs, options, data_choice, share, arguments.resumed_step)


def _note_omitted_settings(settings: Iterable[str], extra: str) -> None:
    included = parse_settings(extra)
    omitted = [name.removeprefix(SAVED) for name in settings if name not in included]
    if omitted:
        note(f"the run has no room for the model's setting {omitted[0]!r:.100}; set it again after an export")


def _has_tiny_steps(tensors: tuple[TensorSpec, ...], hyperparameters: StatedValues) -> bool:
    """Return whether bf16 would round the steps away. Weights in bf16 lose them without Atoll too."""
    return 0 < highest_rate(hyperparameters) <= TINY_LR and "bfloat16" not in dtypes_of_layers(tensors)


def _for_optimizer(recipe: DeclaredRecipe | None, optimizer: OptimizerTraits) -> DeclaredRecipe | None:
    """Return the recipe to declare. An optimizer that cannot be translated must keep the whole batch."""
    if recipe is None or optimizer.translation_problem is None:
        return recipe
    if recipe.learners > 1:
        raise ConfigError(optimizer.translation_problem)
    return recipe._replace(choice=None)


def _name_wait_s(options: JoinOptions) -> float:
    if options.name_wait_s is not None:
        return options.name_wait_s
    was_restarted = os.environ.get(RESTARTS, "0") != "0"
    return NAME_WAIT_S if was_restarted else 0.0


def start_driver(
    backend: ModelBackend,
    prepared: PreparedJoin,
    attach: Callable[[Connection, Timers], ActionExecutor],
    check_memory: CheckMemory,
    check_ranks: CheckRanks = no_other_ranks,
) -> Driver:
    """Connect, `attach` the model to the session, and wait for the parameters. Leaves nothing behind on failure."""
    timers = Timers()
    offline_timeout_s = prepared.options.offline_timeout_s
    deadline_s = time.monotonic() + prepared.timeout_s
    connection = connect(prepared.setup, deadline_s, offline_timeout_s, timers, check_memory, check_ranks)
    try:
        executor = attach(connection, timers)
        driver = Driver(connection, executor, timers, prepared.logs, offline_timeout_s)
        driver.check_ranks = check_ranks
        driver.data.usage.choice = prepared.data_choice
        driver.batch = prepared.share.batch
        driver.counts_batch = prepared.share.recipe is not None and not prepared.options.batch_varies
        driver.resumed_step = prepared.resumed_step
        driver.start(prepared.timeout_s)  # The timeout starts again: a link that connected slowly is slow here too.
    except BaseException:
        connection.client.abandon()
        prepared.logs.close(wait_s=0.0)
        raise
    _log_joined(connection, backend, driver.status.progress)
    for text in unmet_requests(connection.settings, driver.plan, prepared.setup.length, prepared.setup.recipe):
        note(text)
    return driver


def check_name(name: str) -> None:
    """Raise ConfigError if no learner can have this name."""
    if not isinstance(name, str) or not re.fullmatch(NAME_PATTERN, name):
        raise ConfigError(f"name={str(name)[:80]!r} must be 1 to {NAME_LENGTH_MAX} letters, digits, '.', '_' or '-'")


def check_framework(*objects: object) -> None:
    """Raise ConfigError if a model or an optimizer belongs to a framework that Atoll does not support."""
    for instance in objects:
        for base in type(instance).__mro__:
            package = base.__module__.partition(".")[0]
            if package in UNSUPPORTED_FRAMEWORKS:
                raise ConfigError(f"{UNSUPPORTED_FRAMEWORKS[package]} is not supported; Atoll supports PyTorch and JAX")


def _data_choice(arguments: JoinArguments) -> DataChoice:
    """Combine the script's arguments with the options of `atoll run`, which win."""
    shared = arguments.shared if shares_data() else False
    weight = os.environ.get(DATA_WEIGHT)
    try:
        return data_choice_of(shared, float(weight) if weight else arguments.data_weight)
    except ValueError:
        raise ConfigError(f"{DATA_WEIGHT}={weight!r:.60} must be a number; set it with --data-weight") from None


def _resolve_access(source: str) -> Access:
    """Return how to reach the run that a ticket, address or directory names. Raises RunOverError if it has ended."""
    if source == OVER:  # The ticket file of a finished run holds this word.
        raise run_over("", "the run is over")
    if not is_path(source):
        return access_to(source)
    check_version(Path(source))
    if is_known_to_be_over(source):
        raise run_over(source, "the run is over")
    return Access(os.path.abspath(source))


def _choose_name(given: str | None, source: str, *, leads: bool) -> str:
    """Return the learner's name: from the script, from ATOLL_NAME, or else this machine's default name."""
    name = given or os.environ.get("ATOLL_NAME")
    if not name:
        name = hold_default_name() if leads else "follower"
    check_name(name)
    name = name_at(name, site_of(source))
    if given is None and any(other.name == name for other in running_learners()):
        raise ConfigError(
            f"this script is learner {name!r} already; close that one before joining again. To train two models "
            "together, join with one that holds both, such as torch.nn.ModuleList([a, b])"
        )
    return name


def has_lora(tensors: tuple[TensorSpec, ...]) -> bool:
    """Return whether these are the tensors of a LoRA adapter."""
    return any("lora_" in spec.name for spec in tensors)


def dtypes_of_layers(tensors: Iterable[TensorSpec]) -> set[str]:
    """Return the dtypes of all parameters except embeddings, which some recipes keep in 16 bits on purpose."""
    return {spec.dtype for spec in tensors if spec.kind == PARAMETER and not spec.embedding}


def warn_of_coarse_dtypes(dtypes: set[str]) -> None:
    """Warn if parameters of these dtypes lose small changes."""
    if coarse := sorted(dtypes & RESOLUTION.keys()):
        note(
            f"parameters are in {coarse[0]}, where a value changes by at least 1/{RESOLUTION[coarse[0]]} of itself or "
            "not at all: small steps, and small changes that come from other learners, are lost; keep parameters in "
            "float32 and compute in bfloat16 (mixed precision; in TRL, `dtype: float32` and `bf16: true`)"
        )


def _log_joined(connection: Connection, backend: ModelBackend, progress: float) -> None:
    settings = connection.settings
    memory = format_quantity(connection.host_bytes, "size")
    joined = f"joined run {settings.run_id} as {connection.setup.name!r}, at {progress:.0%}"
    lr_scale = connection.welcome.progress.lr_scale
    inform(f"{joined}; {backend.describe()}, {memory} of extra host memory on this machine")
    inform(f"the plan is {describe_plan(connection.welcome.plan, lr_scale)}")
