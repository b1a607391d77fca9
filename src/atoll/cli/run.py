"""`atoll run`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from atoll.cli import arguments
from atoll.cli.console import Console, Shown, console_for, remember, warn
from atoll.cli.syncer import access_of, extend_run, greater_length, how_to_join, is_local, report_over, urls_in
from atoll.common.bucket import BucketPath, Location, local_folder, poll_s
from atoll.common.options import advanced, argument, option
from atoll.common.script_state import ATTACH, DATA_WEIGHT, GPU_BUFFER_LIMIT, PRIVATE_DATA
from atoll.common.units import count
from atoll.errors import ConfigError, is_installed
from atoll.integrations.trackers import check_tracker
from atoll.launcher.environment import gpus_of, sharing_notice
from atoll.launcher.first_options import store_options, with_stored_options
from atoll.launcher.idle.lender import IdleOptions, Lender, borrowed_environment, check_idle_options, probe_for
from atoll.launcher.local_run import EXIT_FAILED, EXIT_OVER, LocalRun
from atoll.launcher.nodes.site import site_of
from atoll.launcher.options import RENAMED_OPTIONS, USUAL, RunOptions
from atoll.launcher.preflight import check_run_dir, claim_run, is_over, shard_ports, where_to_listen
from atoll.launcher.processes import Processes, forwarded
from atoll.learner.data.leases import data_choice_of
from atoll.learner.options import JoinOptions
from atoll.learner.process.default_name import hold_default_name
from atoll.monitor.analysis.diagnostics import evaluation_rise
from atoll.protocol.channel import ADDRESSES_MAX, addresses_in, format_address, parse_address
from atoll.protocol.config import LEARNERS_MAX, SHARDS_MAX, between, settings_of
from atoll.protocol.ticket import JOIN, Ticket, is_path, is_ticket, read_ticket, source_of
from atoll.storage.directory.run_directory import (
    TAPE_FOLDER,
    check_version,
    open_rundir,
    owner_of,
    read_settings,
    remove_run,
)
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.initial_model import check_model_file
from atoll.storage.tape.files import TapeReader, tape_files
from atoll.syncer.memory_budget import describe_capacity
from atoll.syncer.options import new_run_id
from atoll.syncer.persistence.takeover import OFFERED, ended_term, wait_for_last_syncer
from atoll.syncer.serving.credentials import local_host, write_ticket

SHUTDOWN_TIMEOUT_S = 8.0
PAUSE_TIMEOUT_S = 60.0
PYTHON = re.compile(r"python[0-9.]*")
NOT_IN_A_NAME = re.compile(r"[^A-Za-z0-9._-]+")


@dataclass(frozen=True, kw_only=True)
class Run(RunOptions, IdleOptions, Shown):
    """Run a training command as one or more learners, and print how other machines can join.

    torchtitan, Megatron, MaxText, and the Trainers of Hugging Face and Lightning need no change. Any other script must
    call atoll.join (see the README). Give the command last, with its own options:

    \b
        atoll run --learners 2 -- trl sft --config sft.yaml
        atoll run --learners 2 train.py --lr 3e-4
        atoll run --learners 2 -- torchrun --nproc-per-node 4 train.py

    Ctrl-C saves the model and pauses the run; the same command with --run DIR continues it. Exit status 0 means that
    the run is over, or that this job has ended as planned. If ATOLL_JOIN is set, the learners join that run instead of
    starting one.
    """

    script: tuple[str, ...] = argument("A Python script or any other command, with its own options.", ())
    learners: int | None = option(
        "Number of learners on this machine. Each runs the whole command. With --when-idle, the default is one per GPU."
    )
    run: Location | None = option(
        "Directory or bucket URL (s3://BUCKET/PATH) of the run. If it holds a run already, that run continues. "
        "Default: runs/<time>-<script>."
    )
    eval: str | None = option(
        'Also start `atoll eval` with this command, such as "python evaluate.py". It sees only GPUs that no learner '
        'has; to choose one, begin it with "env CUDA_VISIBLE_DEVICES=0".'
    )
    track: str | None = option("Log the metrics of the run to wandb or tensorboard, as `atoll track` does.")
    private_data: bool = option(
        "Train on each site's own data, and weight sites equally. Pass this on every site.", False
    )
    data_weight: float | None = advanced(
        "With --private-data: weight of each learner here, relative to the others, such as its number of samples. Give "
        "it on all sites or on none."
    )
    stage: int = advanced(
        "If the command trains several times: which call of train() or fit() joins the run. Each learner runs the "
        "earlier ones by itself.",
        1,
    )
    no_attach: bool = advanced(
        "Do not attach to Trainers. The script must call atoll.join or use AtollCallback.", False
    )
    gpu_buffer_limit: str | None = advanced(
        "GPU memory for Atoll's copies on each GPU, such as 1GiB. Default: at most a tenth of what training leaves."
    )
    shutdown_timeout: float | None = advanced(
        "Seconds that learners have to upload their work and exit. Default: 60 after Ctrl-C, and 8 after SIGTERM or "
        "when the owner needs the machine.",
        is_duration=True,
    )

    @property
    def shutdown_timeout_s(self) -> float:
        return SHUTDOWN_TIMEOUT_S if self.shutdown_timeout is None else self.shutdown_timeout

    @property
    def pause_timeout_s(self) -> float:
        return PAUSE_TIMEOUT_S if self.shutdown_timeout is None and not self.when_idle else self.shutdown_timeout_s

    def time_limits(self) -> dict[str, Any]:
        """Return the time limits of a `LocalRun`. Raises ConfigError."""
        if not 0 <= self.shutdown_timeout_s <= 3600:
            raise ConfigError(f"shutdown_timeout={self.shutdown_timeout} must be between 0 and 3600 seconds")
        return {name: getattr(self, name) for name in ("shutdown_timeout_s", "pause_timeout_s", "hang_timeout_s")}

    def script_variables(self) -> dict[str, str]:
        """Return the environment variables that bring options to the scripts. Raises ConfigError."""
        if self.data_weight is not None and not self.private_data:
            raise ConfigError(f"data_weight={self.data_weight:g} is for private data; add --private-data, or omit it")
        between("stage", self.stage, 1, 1000)
        weight = data_choice_of(not self.private_data, self.data_weight).weight
        JoinOptions(gpu_buffer_limit=self.gpu_buffer_limit or "auto").check()
        return {
            GPU_BUFFER_LIMIT: self.gpu_buffer_limit or "",
            ATTACH: "" if self.no_attach else str(self.stage),
            PRIVATE_DATA: "1" if self.private_data else "",
            DATA_WEIGHT: str(weight or ""),
        }


@arguments.command(Run, usual=USUAL, renamed=RENAMED_OPTIONS, allow_interspersed_args=False)
def main(options: Run) -> int:
    """Return 0 at the end of the run or the job, 1 if a script has failed, and 128 plus the number of a signal."""
    if not options.script:
        raise ConfigError("the script is missing; give it last, such as: atoll run --learners 2 train.py")
    check_idle_options(options)
    if JOIN in os.environ and not os.environ[JOIN].strip():  # a site without its secret must not train a second model
        raise ConfigError(f"{JOIN} is empty; set it to a run's ticket, or unset it to start a new run")
    if options.when_idle and not os.environ.get(JOIN):
        raise ConfigError(f"--when-idle lends this machine to a run elsewhere; set {JOIN} to that run's ticket")
    learners = options.learners
    if learners is None:
        learners = max(1, len(gpus_of(os.environ).names)) if options.when_idle else 1
    between("learners", learners, 1, LEARNERS_MAX)
    between(
        "expected_learners",
        learners if options.expected_learners is None else options.expected_learners,
        1,
        LEARNERS_MAX,
    )
    between("shards", options.shards or 1, 1, SHARDS_MAX)
    options.length()
    options.script_variables()
    options.time_limits()
    command = runnable(list(options.script))
    check_nodes(command, learners)
    if note := sharing_notice(os.environ, learners):
        warn(note)
    run_dir = options.run or default_run_dir(command)
    if os.environ.get(JOIN):
        return join_run(options, learners, run_dir, command)
    if sys.platform != "linux":
        raise ConfigError(f"a run's syncer needs Linux; start the run there, and join it from here with {JOIN}")
    return start_run(options, learners, run_dir, command)


# ------------------------------------------------------------ the command line


def runnable(command: list[str]) -> list[str]:
    """Return the command, with this Python in front of a script. Raises ConfigError if it cannot be started."""
    first = command[0]
    script = command[1] if command[1:] and PYTHON.fullmatch(Path(first).name) else first
    if script.endswith(".py") and not script.startswith("-") and not Path(script).is_file():
        raise ConfigError(f"script {script!r} does not exist; give the path of a Python script")
    if first.endswith(".py"):
        return [sys.executable, *command]
    if shutil.which(first) is None:
        raise ConfigError(f"command {first!r} was not found; give a Python script, or a command behind --")
    return command


def check_nodes(command: Sequence[str], learners: int) -> None:
    """Raise ConfigError if a command with several nodes lacks a ticket or a name, or asks for several learners."""
    if (site := site_of(command, os.environ)) is None:
        return
    learner = f"a learner on {site.nodes} nodes"
    if not os.environ.get(JOIN):  # each node would start a run of its own
        raise ConfigError(
            f"{learner} cannot start a run; run `atoll syncer`, and set {JOIN} to its ticket on all nodes"
        )
    if not os.environ.get("ATOLL_NAME"):
        raise ConfigError(f"{learner} needs a name; set ATOLL_NAME to the same one on all nodes")
    if learners > 1:
        raise ConfigError(
            f"learners={learners} would start this node several times, but it belongs to {learner}; use --learners 1"
        )


def default_run_dir(command: Sequence[str]) -> Path:
    """Return runs/<UTC time>-<script>, with a number if that exists."""
    script = next((Path(word).stem for word in command if word.endswith(".py")), Path(command[0]).name)
    base = Path("runs") / f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{NOT_IN_A_NAME.sub('-', script)}"
    path = base
    number = 1
    while path.exists():
        number += 1
        path = base.with_name(f"{base.name}-{number}")
    return path


def join_run(options: Run, learners: int, run_dir: Location, command: Sequence[str]) -> int:
    """Start learners for a run whose syncer is elsewhere, and restart them if they fail."""
    elsewhere = list(forwarded(replace(options, hang_timeout=RunOptions.hang_timeout)))
    if options.track:
        elsewhere.append("--track")
    if options.eval:
        raise ConfigError("--eval applies only on the machine that starts the run; here, use: atoll eval -- COMMAND")
    if elsewhere:
        raise ConfigError(f"{elsewhere[0]} applies only on the machine that starts the run; omit it, or unset {JOIN}")
    if isinstance(run_dir, BucketPath):
        raise ConfigError(f"run={run_dir} is a bucket, which a site with {JOIN} does not need; omit --run")
    if owner_of(run_dir) is not None:
        raise ConfigError(f"run={str(run_dir)!r} is the directory of a run, and this one needs its own; omit --run")
    if is_path(source := source_of(None)):
        check_version(Path(source))
    elif is_ticket(source):
        read_ticket(source)  # the script would find damage only after it has loaded its model
    name = os.environ.get("ATOLL_NAME") or hold_default_name()
    names = [name] if learners == 1 else [f"{name}.{i + 1}" for i in range(learners)]
    environ = dict(os.environ)
    console = Console(quiet=options.quiet)
    own = options.script_variables() | (borrowed_environment(options.pause_timeout_s) if options.when_idle else {})
    scripts = Processes(run_dir=run_dir, environ=environ).scripts(command, names, options.pause_timeout_s, own)
    run = LocalRun(run_dir=run_dir, scripts=scripts, **options.time_limits(), show=console.show)
    plan = "will join once the command has loaded its model and data"
    if options.when_idle:
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        from atoll.monitor.remote.run_watch import RunWatch

        probe, condition = probe_for(options, environ, learners)
        run.lender = Lender(options, scripts, probe, RunWatch(source), options.pause_timeout_s, console.show)
        plan = f"will train whenever {condition} for {options.idle_after:g} s"
    (run_dir / "logs").mkdir(parents=True, exist_ok=True)
    console.show(f"{', '.join(names)} {plan}; logs are in {run_dir / 'logs'}")
    return report_failures(run, run.run(), "merged work is safe with the run's syncer")


def start_run(options: Run, learners: int, run_dir: Location, command: Sequence[str]) -> int:
    """Start a run, or continue the one in `run_dir`, with a syncer and learners."""
    if owner_of(run_dir) is not None:
        options = with_stored_options(options, run_dir)
    settings_of(options, learners=options.expected_learners or learners, counted_as="--expected-learners")
    options.recipe_settings()
    evaluation = evaluation_of(options.eval)
    if options.track:
        check_tracker("track", options.track)
    existed = run_dir.exists()
    run_id = owner_of(run_dir)
    tape = run_dir / TAPE_FOLDER
    longer = None if run_id is None else greater_length(options, run_dir)
    if run_id is None:
        check_run_dir(run_dir)
        if options.init is not None:
            check_model_file(options.init)
    elif is_over(run_dir) and longer is None:
        return report_over(run_dir)
    if options.track and not is_installed(options.track):
        warn(
            f"{options.track} is not installed, so the run goes on without it; to send all figures later: "
            f"pip install {options.track} && atoll track {run_dir} --to {options.track}"
        )
        options = replace(options, track=None)
    console = console_for(options)
    claim = claim_run(run_dir)
    created = False
    try:
        if run_id is not None:
            wait_for_last_syncer(run_dir, warn)
        host, port = where_to_listen(run_dir, options.listen, warn)
        if longer is not None:
            extend_run(run_dir, longer, console)
        known = remember(run_dir, console, options.init) if tape.exists() else 0
        if known:  # `atoll set` may extend the run again before its syncer restarts
            options = replace(options, steps=None, tokens=None, epochs=None)
        open_rundir(run_dir, run_id or new_run_id())
        created = run_id is None
        store_options(options, run_dir)
        if console.view.run is None:
            options = replace(options, expected_learners=options.expected_learners or learners)
        # Learners start together with the syncer, which takes a few seconds. So the ticket must be there before.
        credentials, address = access_of(options, run_dir, host, port)
        ticket = write_ticket(run_dir, str(owner_of(run_dir)), address, credentials)
        length = f", {options.length()}" if any(options.length()) else ""
        began = f"continues at {console.view.position}" if known else f"starts{length}"
        where = ticket.address + (f" (port {port} here)" if options.address and not urls_in(address) else "")
        console.show(f"run {run_dir} {began}: syncer at {where}, {count(learners, 'learner')}")
        joining = joining_command(options, anywhere=not is_local(ticket, host))
        for line in how_to_join(run_dir, ticket, joining, host, port):
            console.announce(line)
        # The address for others may not be reachable from the inside.
        here = format_address(local_host(host), port)
        others = addresses_in(address)
        near = replace(ticket, address=",".join([here, *others[: ADDRESSES_MAX - 1]]) if len(others) > 1 else here)
        console.show(f"output of the learners: {local_folder(run_dir) / 'logs'}")
        if not known:
            console.show(describe_capacity(run_dir))
        options = replace(options, listen=format_address(host, port))
        reader = TapeReader(tape, first=len(tape_files(tape)) - 1 if known else 0, skip=known)
        run = local_run(options, learners, run_dir, command, near, console, reader, evaluation)
        with console.shown():
            code = run.run()
    except BaseException:
        said = any(path.stat().st_size for path in (local_folder(run_dir) / "logs").glob("l[0-9]*.log"))
        if created and console.view.run is None and not said:  # nobody has joined, and no output would be lost
            remove_run(run_dir, keep=existed)
        elif run_id is None and not existed:
            with suppress(OSError):
                run_dir.rmdir()  # this fails unless it is empty
        raise
    finally:
        os.close(claim)
    try:
        code = report(run_dir, console, code, run)
        model = final_model_of(run_dir) if run.failures else None
    except BlockingIOError as error:  # credentials can expire while scripts evaluate and save
        if run.syncer is None or run.syncer.code != EXIT_OVER:
            raise
        warn(f"the run was over before its store failed ({error.strerror})")
        warn(f"once the store works, get the model with:  atoll export {run_dir} --to DIR")
        return report_failures(run, EXIT_OVER, "the run is over")
    return report_failures(run, code, f"the run's model is {model}" if model else "the run has no model yet")


def report_failures(run: LocalRun, code: int, whereabouts: str) -> int:
    """Print what has failed as the last line, with the whereabouts of the model. Returns the exit status."""
    if not run.failures:
        return code
    first, *others = run.failures
    sys.stdout.flush()
    warn(f"{run.failures[first]}{''.join(f'; {name} failed too' for name in others)}; {whereabouts}")
    return code or EXIT_FAILED


def joining_command(options: Run, *, anywhere: bool) -> str:
    """Return the command of another site. anywhere: False if only this machine can join, perhaps from elsewhere."""
    flags = ["--private-data"] * options.private_data + ["--no-attach"] * options.no_attach
    flags += ["--stage", str(options.stage)] * (options.stage > 1)
    flags += [] if options.data_weight is None else ["--data-weight", "SAMPLES_OF_THAT_SITE"]
    words = [word if anywhere or not os.path.isfile(word) else os.path.abspath(word) for word in options.script]
    return shlex.join(["atoll", "run", *flags, *["--"] * (not words[0].endswith(".py")), *words])


def evaluation_of(command: str | None) -> list[str]:
    """Split the command of `--eval` as a shell does. Raises ConfigError if it cannot be started."""
    try:
        words = shlex.split(command or "")
    except ValueError as error:
        raise ConfigError(f"eval={command!r} cannot be read as a command ({error})") from None
    return words and runnable(words)


def local_run(
    options: Run,
    learners: int,
    run_dir: Location,
    command: Sequence[str],
    ticket: Ticket,
    console: Console,
    tape: TapeReader,
    evaluation: Sequence[str],
) -> LocalRun:
    """Return the processes of a run, which are not started yet."""
    processes = Processes(run_dir=run_dir, environ=os.environ)
    began = read_settings(run_dir).get("shards")
    parts = options.shards or (began if isinstance(began, int) else 1)
    host, port = parse_address(str(options.listen), "listen")
    ports = shard_ports(host, port, parts)
    if any(ports):
        console.show(f"other machines must also reach the shards, at ports {ports[0]} to {ports[-1]}")
    shards = processes.shards(ticket.address, host, ports)
    names = [f"l{number + 1}" for number in range(learners)]
    joined = {JOIN: str(ticket), "ATOLL_STEP_LOGS": os.path.abspath(local_folder(run_dir) / "steps")}

    evals = EvalLog(run_dir)
    console.view.evaluations.read(evals)

    def follow() -> None:
        for entry in tape.entries():
            if entry.record is not None:
                console.record(entry.record)
        if evaluation or console.view.evaluations.fault is not None:
            show_evaluations(run_dir, console, evals)

    return LocalRun(
        run_dir=local_folder(run_dir),
        syncer=processes.syncer(options),
        scripts=processes.scripts(command, names, options.pause_timeout_s, joined | options.script_variables()),
        others=shards + ([processes.evaluation(evaluation, learners)] if evaluation else []),
        tracker=processes.tracker(options.track) if options.track else None,
        **options.time_limits(),
        show=console.show,
        follow=follow,
        has_model=lambda: console.view.lifecycle.has_model,
        follow_every_s=poll_s(run_dir, 0.0),
    )


def show_evaluations(run_dir: Location, console: Console, log: EvalLog) -> None:
    """Print the new results and faults of `--eval`, and warn of the first result that has clearly risen."""
    view = console.view
    shown_results = view.evaluations.results
    shown_fault = view.evaluations.fault
    warned = evaluation_rise(view)
    view.evaluations.read(log)
    if view.evaluations.fault is not None and (shown_fault is None or shown_fault.kind != view.evaluations.fault.kind):
        console.warn(str(view.evaluations.fault.as_problem()))
    if view.evaluations.results == shown_results:
        return
    for line in sorted(set(view.evaluations.results) - set(shown_results), key=lambda line: line.slot):
        console.show(f"evaluation: {line}")
    rise = evaluation_rise(view, str(run_dir))
    if rise is not None and not warned:
        console.warn(rise)


def report(run_dir: Location, console: Console, code: int, run: LocalRun) -> int:
    """Print the summary of the run, and how to continue it if it is not over. Returns the exit status."""
    from atoll.cli.run_end import close_run, closing_lines

    if console.view.run is None:
        return code
    if console.view.phase == "over":
        code = EXIT_OVER  # a signal came too late to pause it
    is_paused = run.is_paused and console.view.phase != "over"
    ended = {script.child.name for script in run.scripts}
    term = ended_term(run_dir) if is_paused else None
    if is_paused and term is None:
        console.show(f"the run continues with another syncer; to pause it:  atoll pause {run_dir}")
        return code
    summary = close_run(run_dir, console.view, end="paused" if is_paused else "finished")
    console.closing(closing_lines(run_dir, summary, console.view), summary)
    if is_paused:
        console.show(f"the run is paused; the same command with --run {run_dir} continues it")
        if term is not None and term.offered:
            console.show(OFFERED)
        if alone := ", ".join(name for name in console.view.ready_names() if name not in ended):
            console.show(f"still training elsewhere: {alone}; their work is merged when the run continues")
    return code
