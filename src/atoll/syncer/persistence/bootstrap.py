"""Decides the layout of a new run, or reads that of a run to resume.

The driver uses this to refuse impossible runs. Once a run has begun, its state machine decides.
"""

from __future__ import annotations

import platform
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from importlib.metadata import version
from pathlib import Path

from atoll.common.bucket import Location
from atoll.common.version import __version__
from atoll.errors import AtollError, ConfigError, RunError
from atoll.method.bands import matrices_of
from atoll.protocol.adoption import checkpoint_conflict
from atoll.protocol.config import STRETCH_MAX, Length, RunConfig, downloads_max_of, with_changes
from atoll.protocol.declared_recipe import OUTDATED_SHARE, is_share_outdated
from atoll.protocol.initial_weights import WeightsOrigin
from atoll.protocol.messages import Hello, RefusalKind, Refuse
from atoll.protocol.recipe import adapt_to_recipe
from atoll.protocol.wire_limits import check_layout_fits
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
from atoll.storage.directory.terms import Term, beating, release
from atoll.storage.models.initial_model import check_fits, check_model_file, unused_names, with_constants_of
from atoll.storage.tape.files import Past, is_closed, load_past, outage_ns
from atoll.storage.tape.records import RunLine
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.intake.handshake import wrong_syncer
from atoll.syncer.memory_budget import check_disk, check_memory
from atoll.syncer.options import SyncerOptions
from atoll.syncer.workers.placement import shard_count
from atoll.tensors.layout import Layout, balance_warning, check_tensors, fragments_of, make_layout
from atoll.tensors.shard_parts import parts_of, shares_of

NO_LENGTH_GIVEN = (
    "the run has no length; pass epochs=, steps= or tokens= to atoll.join, or start the run with --steps or --tokens"
)


@dataclass(frozen=True, slots=True)
class Opened:
    """The settings and the layout of a run that can begin."""

    config: RunConfig
    layout: Layout
    warnings: tuple[str, ...]


def resumed_run(path: Location) -> Opened | None:
    """Read run.toml and layout.json; return None if no learner had joined. Raises RunError if there is no run."""
    settings = read_settings(path)
    layout = read_layout(path)
    if layout is None:
        return None
    try:
        return Opened(RunConfig.from_dict(settings), layout, ())
    except ConfigError as error:
        raise RunError(
            f"run {path} cannot be resumed: {error}; install the version of Atoll that created it"
        ) from error


def present_config(path: Location, opened: Opened) -> RunConfig:
    """Return the settings of a run with all their changes. Raises RunError if a newer version has written its tape."""
    past = load_past(path / TAPE_FOLDER, opened.config.norm_steps_max, until_damage=True)
    return with_changes(opened.config, past.snapshot.run_state().changes)


def versions() -> dict[str, str]:
    """Return the versions of Atoll, Python and numpy."""
    return {"atoll": __version__, "python": platform.python_version(), "numpy": version("numpy")}


class Bootstrap:
    """Holds the settings of a new run until a learner brings its model, or the run to resume."""

    rundir: RunDir
    past: Past
    """The run's history from its tape; empty for a new run."""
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
        if self.resumed is not None:
            config = present_config(options.run_dir, self.resumed)
            check_memory(config, self.resumed.layout, options.placement_for(config), options.memory_bytes)

    @property
    def config(self) -> RunConfig:
        """The settings of the run to resume, or those on the command line of a new run."""
        return self._options.config if self.resumed is None else self.resumed.config

    def open_directory(self) -> tuple[RunDir, Term]:
        """Open the run's store, and claim a term in it. Raises RunError, and FencedError if another was faster."""
        path = self._options.run_dir
        self.rundir = open_rundir(path, self.run_id)
        self.limits = check_filesystem(path) if isinstance(path, Path) else []
        if self.rundir.tape.exists() and not self._options.resume and self._options.after_term is None:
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
        if self.resumed is not None:
            self.rundir.add_missing_cut(self.resumed.layout, self.resumed.config.shards)
        return self.rundir, term

    def _begin_again(self, path: Location) -> None:
        """Treat a run as new if its syncer was killed before the first tape line."""
        if any((path / CHECKPOINTS_FOLDER).iterdir()):
            raise RunError(f"the tape of run {path} has lost all its lines; restore {path / TAPE_FOLDER} from a copy")
        self.resumed = None

    def open_run(self, hello: Hello) -> Opened | Refuse:
        """Return the run that fits this learner's model, or a refusal. Raises BlockingIOError if the store is down."""
        refusal = wrong_syncer(hello, self.run_id)
        if refusal is not None:
            return refusal
        length = self._options.length if any(self._options.length) else hello.length
        if not any(length):
            return Refuse(RefusalKind.LENGTH, NO_LENGTH_GIVEN)
        if is_share_outdated(self.config, hello.recipe.declared):
            return Refuse(RefusalKind.SETTINGS, OUTDATED_SHARE)
        try:
            config, layout = self._plan_run(hello, length)
            if fault := checkpoint_conflict(config, hello.weights):
                return Refuse(RefusalKind.RECIPE, fault)
            self.rundir.write_settings(config.to_dict())
            self.rundir.write_layout(layout, config.shards)
        except BlockingIOError:
            raise
        except (AtollError, OSError) as error:
            return Refuse(RefusalKind.START, f"the run cannot start: {error}")
        return Opened(config, layout, self._warnings(config, layout, length))

    def _plan_run(self, hello: Hello, length: Length) -> tuple[RunConfig, Layout]:
        """Choose the settings that depend on the model. Raises AtollError if this machine cannot serve that run."""
        options = self._options
        check_tensors(hello.tensors)
        keeps_interval = options.config.stretch_max != STRETCH_MAX or "fragments" in options.settings
        is_from_scratch = hello.weights.origin is WeightsOrigin.RANDOM and options.init is None
        config = adapt_to_recipe(
            options.config,
            length,
            hello.recipe,
            hello.tensors,
            keeps_interval=keeps_interval,
            is_from_scratch=is_from_scratch,
        )
        if "shards" not in options.settings:
            values = sum(tensor.size for tensor in hello.tensors)
            config = replace(config, shards=shard_count(values, options.machines, config.learners))
        if "fragments" not in options.settings:
            config = replace(config, fragments=fragments_of(hello.tensors, config.interval, config.shards))
        config = replace(config.with_length(length), script_length=float(hello.length.amount))
        layout = make_layout(hello.tensors, config.fragments, hello.extra)
        check_memory(config, layout, options.placement_for(config), options.memory_bytes)
        check_disk(options.run_dir, layout)
        check_layout_fits(layout, config.shards)  # This comes last, because it takes minutes for an absurd model.
        if "downloads_max" not in options.settings:
            config = replace(config, downloads_max=downloads_max_of(layout))
        if options.init is not None:
            layout = with_constants_of(options.init, layout)
            check_fits(options.init, layout)
        return config, layout

    def _warnings(self, config: RunConfig, layout: Layout, asked: Length) -> tuple[str, ...]:
        lines = [balance_warning(layout)]
        unused = unused_names(self._options.init, layout) if self._options.init is not None else []
        if unused:
            names = ", ".join(unused[:3]) + (", ..." if len(unused) > 3 else "")
            lines.append(f"init file {self._options.init} has {len(unused)} tensors that the run does not use: {names}")
        if config.steps != asked.steps:
            lines.append(f"steps={asked.steps} is rounded up to {config.steps}, a whole number of slots")
        return tuple(line for line in lines if line is not None)

    def first_line(self, opened: Opened, now_ns: int) -> RunLine:
        """Return the first tape line of the run."""
        line = run_line(opened.config, opened.layout)
        return replace(line, now_ns=now_ns, versions=line.versions | dict(self._options.versions))


def run_line(config: RunConfig, layout: Layout) -> RunLine:
    """Return the first tape line of a run that begins now."""
    return RunLine(
        now_ns=0,
        wall_time=datetime.now(UTC).isoformat(timespec="seconds"),
        settings=config.to_dict(),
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
