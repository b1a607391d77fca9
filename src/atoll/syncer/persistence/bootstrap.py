"""Decides the layout of a new run, or reads that of a run to resume.

The driver uses this to refuse impossible runs. Once a run has begun, its state machine decides.
"""

import platform
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from atoll.common.files.bucket import BucketPath, Location, is_present
from atoll.common.files.store_errors import is_temporary
from atoll.common.version import __version__
from atoll.errors import AtollError, ConfigError, RunError
from atoll.method.bands import matrices_of
from atoll.plan.adoption import checkpoint_conflict
from atoll.plan.shares import OUTDATED_SHARE, is_share_outdated, recipe_options_of
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.messages import Hello, RefusalKind, Refuse
from atoll.protocol.plan import NO_LENGTH_GIVEN, Plan
from atoll.protocol.wire_limits import check_layout_fits
from atoll.storage.directory.bucket_checks import check_deletion
from atoll.storage.directory.filesystem_check import check_filesystem
from atoll.storage.directory.run_directory import (
    CHECKPOINTS_FOLDER,
    TAPE_FOLDER,
    RunDir,
    layout_file,
    open_rundir,
    read_layout,
    read_settings,
)
from atoll.storage.directory.site_tickets import read_site_tickets
from atoll.storage.directory.terms import Term, beating, release
from atoll.storage.migrations.upgrade import read_config
from atoll.storage.models.initial_model import (
    check_fits,
    check_model_file,
    has_tensors,
    unused_names,
    with_constants_of,
)
from atoll.storage.tape.files import Past, is_closed, load_past, outage_ns
from atoll.storage.tape.first_settings import check_unedited
from atoll.storage.tape.records import RunLine
from atoll.storage.tape.states import Phase
from atoll.syncer.first_join import NewRun, decide_run
from atoll.syncer.machine.intake.handshake import wrong_syncer
from atoll.syncer.memory_budget import check_disk, check_memory
from atoll.syncer.options import SyncerOptions
from atoll.tensors.layout import FROZEN, Layout, balance_warning
from atoll.tensors.shard_parts import parts_of, shares_of

FROZEN_TRAVEL = (
    "the model's frozen parameters travel in every round, so that all sites and the model file have the same ones; "
    "if every site loads them from one base model, a new run with --set frozen=base saves that traffic"
)


@dataclass(frozen=True, slots=True)
class Opened:
    """The settings and the layout of a run that can begin."""

    config: RunConfig
    layout: Layout
    warnings: tuple[str, ...]


def resumed_run(path: Location) -> Opened | None:
    """Read run.toml and layout.json; return None if no learner had joined. Raises RunError if there is no run."""
    read_settings(path)  # This raises an error unless it is a run.
    layout = read_layout(path)
    if layout is None:
        return None
    try:
        return Opened(read_config(path), layout, ())
    except ConfigError as error:
        raise RunError(
            f"run {path} cannot be resumed: {error}; install the version of Atoll that created it"
        ) from error


def present_plan(path: Location) -> Plan:
    """Return a run's plan; NO_PLAN before its first join. Raises RunError if a newer version has written its tape."""
    return load_past(path / TAPE_FOLDER, until_damage=True).snapshot.run_state().plan


def present_config(path: Location) -> RunConfig | None:
    """Return a run's settings, with all changes; None until a learner has joined."""
    opened = resumed_run(path)
    past = load_past(path / TAPE_FOLDER, until_damage=True)
    if opened is None or not past.lines:
        return None
    return with_changes(opened.config, past.snapshot.run_state().changes)


def has_model(path: Location) -> bool:
    """Return whether a run's first model is on its tape."""
    return bool(load_past(path / TAPE_FOLDER, until_damage=True).snapshot.committed.model())


def versions() -> dict[str, str]:
    """Return the versions of Atoll, Python and numpy."""
    return {"atoll": __version__, "python": platform.python_version(), "numpy": version("numpy")}


class Bootstrap:
    """Holds the settings of a new run until a learner brings its model, or the run to resume."""

    rundir: RunDir
    past: Past
    """The run's history from its tape; empty for a new run."""
    plan: Plan
    """The plan with which this syncer begins. `open_directory` sets it for a run to resume, and else `open_run`."""
    resumes_ns: int = 0
    """Time on the run's clock at which it continues."""
    limits: list[str]
    """Notices about missing abilities of the directory's file system."""

    def __init__(self, options: SyncerOptions) -> None:
        self._options = options
        self.resumed = resumed_run(options.run_dir) if options.resume else None
        """The run to resume; None if it is new or no learner had joined."""
        self.run_id = str(read_settings(options.run_dir)["run_id"]) if options.resume else options.config.run_id
        if options.init is not None:
            check_model_file(options.init)
        if self.resumed is not None or "shards" in options.settings:
            options.placement_for(self.config)  # This raises ConfigError for too many machines.
        # Check before the term is taken, so that a syncer that cannot serve the run does not fence off one that can.
        if options.resume:
            read_site_tickets(options.run_dir, time.time())
        if self.resumed is not None:
            check_unedited(options.run_dir)
            sites = present_plan(options.run_dir).sites
            placement = options.placement_for(self.config)
            check_memory(self.config, self.resumed.layout, sites, placement, options.memory_bytes)

    @property
    def config(self) -> RunConfig:
        """The settings of the run to resume, or those on the command line of a new run."""
        return self._options.config if self.resumed is None else self.resumed.config

    @property
    def recipe_options(self) -> RecipeOptions:
        """The options that the first site of a new run needs before it joins."""
        return recipe_options_of(self.config, self._options.plan_options)

    def open_directory(self) -> tuple[RunDir, Term]:
        """Open the run's store, and claim a term in it. Raises RunError, and FencedError if another was faster."""
        path = self._options.run_dir
        self.rundir = open_rundir(path, self.run_id)
        self.limits = check_filesystem(path) if isinstance(path, Path) else []
        if isinstance(path, BucketPath) and self.resumed is None:  # A run that has begun reports it, and trains on.
            check_deletion(path)
        if is_present(self.rundir.tape) and not self._options.resume and self._options.after_term is None:
            raise RunError(f"directory {path} already holds a run; choose another")
        paused = is_closed(self.rundir.tape)
        # Take the term before reading the tape, so that the previous syncer cannot commit a line that we miss (R13).
        term = self.rundir.take_term(self._options.after_term)
        with beating(path, term):
            self.resumed = resumed_run(path) if self._options.resume else None
            self.past = load_past(self.rundir.tape, self.config.norm_steps_max)
        if not self.past.lines and self.resumed is not None:
            self._begin_again(path)
        if self.resumed is None and self.past.snapshot.committed.model():
            raise RunError(f"{layout_file(path)} is lost, so the run's model cannot be read; restore it from a copy")
        run_state = self.past.snapshot.run_state()
        self.resumes_ns = self.past.last_ns + outage_ns(self.rundir.tape, run_state, paused=paused)
        if run_state.phase == Phase.OVER:
            release(path, term)
            raise RunError(f"the run in {path} is over; its model is in {self.rundir.model}")
        self.plan = run_state.plan
        return self.rundir, term

    def _begin_again(self, path: Location) -> None:
        """Treat a run as new if its syncer was killed before the first tape line."""
        if any((path / CHECKPOINTS_FOLDER).iterdir()):
            raise RunError(f"the tape of run {path} has lost all its lines; restore {path / TAPE_FOLDER} from a copy")
        self.resumed = None

    def open_run(self, hello: Hello) -> Opened | Refuse:
        """Return the run that fits this learner's model, or a refusal. Raises the store's temporary errors."""
        refusal = wrong_syncer(hello, self.run_id)
        if refusal is not None:
            return refusal
        if not self._options.plan_options.length.amount and not hello.proposal.length.amount:
            return Refuse(RefusalKind.LENGTH, NO_LENGTH_GIVEN)
        if is_share_outdated(self.recipe_options, hello.recipe.declared):
            return Refuse(RefusalKind.OTHER_PLAN, OUTDATED_SHARE)
        try:
            config, plan, layout = self._decide_run(hello)
            if fault := checkpoint_conflict(config, plan, hello.weights):
                return Refuse(RefusalKind.CHECKPOINT, fault)
            self.rundir.write_settings(config.to_dict())
            self.rundir.write_layout(layout, config.shards)
        except (AtollError, OSError) as error:
            if is_temporary(error):  # A refusal would end the learner for good.
                raise
            return Refuse(RefusalKind.START, f"the run cannot start: {error}")
        self.plan = plan
        return Opened(config, layout, self._warnings(config, layout))

    def _decide_run(self, hello: Hello) -> NewRun:
        """Return the run for its first learner. Raises AtollError if this machine cannot serve it."""
        options = self._options
        settings = {**options.settings, "run_id": options.config.run_id}
        frozen = [tensor for tensor in hello.tensors if tensor.kind == FROZEN]
        if options.init is not None and not has_tensors(options.init, frozen):
            settings.setdefault("frozen", "base")  # The file was trained on top of a base model.
        config, plan, layout = decide_run(settings, hello, machines=options.machines, has_init=options.init is not None)
        check_memory(config, layout, plan.sites, options.placement_for(config), options.memory_bytes)
        check_disk(options.run_dir, layout)
        check_layout_fits(layout, config.shards)  # This comes last, because it takes minutes for an absurd model.
        if options.init is not None:
            layout = with_constants_of(options.init, layout)
            check_fits(options.init, layout)
        return NewRun(config, plan, layout)

    def _warnings(self, config: RunConfig, layout: Layout) -> tuple[str, ...]:
        lines = [balance_warning(layout)]
        if config.frozen == "average" and "frozen" not in self._options.settings:
            lines.append(FROZEN_TRAVEL)
        unused = unused_names(self._options.init, layout) if self._options.init is not None else []
        if unused:
            names = ", ".join(unused[:3]) + (", ..." if len(unused) > 3 else "")
            lines.append(f"init file {self._options.init} has {len(unused)} tensors that the run does not use: {names}")
        asked = self.plan.length
        rounded = config.in_whole_slots(asked)
        if rounded != asked:
            lines.append(f"steps={asked.steps} is rounded up to {rounded.steps}, a whole number of slots")
        return tuple(line for line in lines if line is not None)


def run_line(config: RunConfig, plan: Plan, layout: Layout, now_ns: int = 0) -> RunLine:
    """Return the first tape line of a run that begins now."""
    return RunLine(
        now_ns=now_ns,
        wall_time=datetime.now(UTC).isoformat(timespec="seconds"),
        settings=config.to_dict(),
        plan=plan,
        fingerprint=layout.fingerprint,
        fragment_sizes=layout.fragment_sizes,
        versions=versions(),
        layout=tuple(
            tuple((tensor.label, tensor.size, tensor.embedding) for tensor in fragment.tensors)
            for fragment in layout.fragments
        ),
        buffer_sizes=layout.buffer_sizes,
        shard_shares=shares_of(parts_of(layout, config.shards)) if config.shards > 1 else (),
        matrices=tuple(
            tuple(tuple(matrices_of(tensor) or ()) for tensor in fragment.tensors) for fragment in layout.fragments
        ),
    )
