"""Starts or continues a run on this machine, for `atoll run`."""

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from atoll.common.files.bucket import BucketPath, Location, is_present, local_folder, poll_s
from atoll.common.foreign_text import plain_line
from atoll.common.script_state import OWN_SYNCER
from atoll.common.stdio import warn
from atoll.common.units import count
from atoll.control.stored_run import StoredRun
from atoll.control.tickets import local_token
from atoll.errors import RunError, is_installed
from atoll.launcher.eval.evaluator import FIRST_RESULT
from atoll.launcher.local_run import EXIT_OVER, LocalRun, OtherSites, report_failures
from atoll.launcher.processes import Processes
from atoll.launcher.repeated_command import digest_of_command, record_command
from atoll.launcher.run_options import Run, evaluation_command
from atoll.launcher.scripts.crash_log import read_tail
from atoll.launcher.tape_poller import TapePoller
from atoll.monitor.analysis.loss_problems import evaluation_rise
from atoll.monitor.display.console import Console, console_for, replay_tape
from atoll.monitor.display.run_end import close_run, closing_lines
from atoll.monitor.display.trackers import check_tracker
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.states import ObservedPhase
from atoll.protocol.channel import ADDRESSES_MAX, addresses_in, format_address, websocket_port
from atoll.protocol.config import settings_of
from atoll.protocol.ticket import JOIN, Ticket
from atoll.storage.directory import operator_requests
from atoll.storage.directory.run_directory import (
    TAPE_FOLDER,
    open_rundir,
    owner_of,
    remove_run,
)
from atoll.storage.directory.terms import has_waiting_syncer
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.models.final_model import final_model_of
from atoll.storage.models.initial_model import check_model_file
from atoll.storage.tape.files import TapeReader, tape_files
from atoll.syncer.memory_budget import describe_capacity
from atoll.syncer.options import new_run_id
from atoll.syncer.persistence.takeover import ended_term, wait_for_last_syncer
from atoll.syncer.service.continuation import (
    configure_fork,
    how_to_continue,
    is_unstarted_fork,
    report_over,
    warn_of_ignored_options,
)
from atoll.syncer.service.first_options import store_options, with_stored_options
from atoll.syncer.service.preflight import check_port, check_run_dir, claim_run, where_to_listen
from atoll.syncer.service.run_access import (
    access_of,
    given_address,
    how_to_add_machines,
    how_to_join,
    is_local,
    urls_in,
)
from atoll.syncer.serving.credentials import local_host, write_ticket


@dataclass(frozen=True, kw_only=True)
class PreparedRun:
    """A run whose directory and ticket are ready for its processes."""

    options: Run
    """The options for its syncer."""
    run_dir: Location
    host: str
    port: int
    ticket: Ticket
    has_other_syncer: bool
    """Whether a syncer on another machine leads the run, or stands by."""
    replayed_lines: int
    """Lines of the tape that the console's view has read; 0 for a run that has not begun."""


def start_run(options: Run, run_dir: Location, command: Sequence[str]) -> int:
    """Start a run, or continue the one in `run_dir`, with a syncer and learners. Return the exit status."""
    command_digest = digest_of_command(options)
    existing_id = owner_of(run_dir)
    exists = existing_id is not None
    if exists and is_unstarted_fork(run_dir):
        _check_options(options)  # A rejected command must not change the fork.
        configure_fork(run_dir, options.plan_options()._replace(sites=_expected_learners(options)))
    if exists:
        warn_of_ignored_options(options, run_dir, has_scripts=True)
        options = with_stored_options(options, run_dir)
    _check_options(options)
    if not exists:
        _check_new_run(options, run_dir)
    elif StoredRun(run_dir).is_over():
        report_over(run_dir, print)
        return EXIT_OVER
    options = _without_missing_tracker(options, run_dir)

    console = console_for(options)
    run_id = new_run_id() if existing_id is None else existing_id
    with _claimed(run_dir, run_id, console, is_new=not exists):
        if exists and given_address(options, run_dir) is None:  # Otherwise its syncer can stand by.
            wait_for_last_syncer(run_dir, warn)
        prepared = _prepare(options, run_dir, run_id, console)
        record_command(run_dir, command_digest)
        _announce(prepared, console)
        with local_token(run_dir) as token:
            run = _create_processes(prepared, command, console, token)
            with console.displaying():
                exit_status = run.run()
    return _report(run, run_dir, console, exit_status)


# ------------------------------------------------------------ check


def _check_options(options: Run) -> None:
    """Raise ConfigError now for what the syncer, the evaluation or the tracker would refuse later."""
    settings_of(options, learners=_expected_learners(options), counted_as="--expected-learners")
    options.recipe_settings()
    evaluation_command(options.eval)
    if options.track:
        check_tracker("track", options.track)


def _check_new_run(options: Run, run_dir: Location) -> None:
    check_run_dir(run_dir)
    if options.init is not None:
        check_model_file(options.init)


def _expected_learners(options: Run) -> int:
    return options.learner_count() if options.expected_learners is None else options.expected_learners


def _without_missing_tracker(options: Run, run_dir: Location) -> Run:
    if not options.track or is_installed(options.track):
        return options
    warn(
        f"{options.track} is not installed, so the run goes on without it; to send all figures later: "
        f"pip install {options.track} && atoll track {run_dir} --to {options.track}"
    )
    return replace(options, track=None)


# ------------------------------------------------------------ open


@contextmanager
def _claimed(run_dir: Location, run_id: str, console: Console, *, is_new: bool) -> Iterator[None]:
    """Keep other launchers away from the directory. If a new run fails before it has any content, remove it."""
    folder_existed = is_present(run_dir)
    claim = claim_run(run_dir)
    try:
        yield
    except BaseException:
        if is_new:
            with suppress(OSError, RunError):  # A store that fails must not hide the first error.
                _remove_if_unused(run_dir, run_id, console, folder_existed=folder_existed)
        raise
    finally:
        os.close(claim)


def _remove_if_unused(run_dir: Location, run_id: str, console: Console, *, folder_existed: bool) -> None:
    learner_logs = (local_folder(run_dir) / "logs").glob("l[0-9]*.log")
    has_learner_output = any(log.stat().st_size for log in learner_logs)
    has_learner_joined = console.view.run is not None
    was_created_here = owner_of(run_dir) == run_id
    if was_created_here and not has_learner_joined and not has_learner_output:
        remove_run(run_dir, keep=folder_existed)
    elif not folder_existed:
        with suppress(OSError):
            run_dir.rmdir()  # This fails unless it is empty.


def _prepare(options: Run, run_dir: Location, run_id: str, console: Console) -> PreparedRun:
    """Create or reopen the run's directory, and write its ticket."""
    host, port = where_to_listen(run_dir, options.listen, warn)
    replayed_lines = replay_tape(run_dir, console, options.init) if is_present(run_dir / TAPE_FOLDER) else 0
    open_rundir(run_dir, run_id)
    store_options(options, run_dir)
    if console.view.run is None:
        options = replace(options, expected_learners=_expected_learners(options))
    # Learners start together with the syncer, which takes a few seconds. So the ticket must be there before.
    credentials, address = access_of(options, run_dir, host, port)
    if urls_in(address):
        check_port("WebSocket port", host, websocket_port(port))
    ticket = write_ticket(run_dir, run_id, address, credentials)
    options = replace(options, listen=format_address(host, port))
    return PreparedRun(
        options=options,
        run_dir=run_dir,
        host=host,
        port=port,
        ticket=ticket,
        has_other_syncer=has_waiting_syncer(run_dir) or ended_term(run_dir) is None,
        replayed_lines=replayed_lines,
    )


# ------------------------------------------------------------ announce


def _announce(prepared: PreparedRun, console: Console) -> None:
    """Print where the run is, and how other machines can join it."""
    options = prepared.options
    ticket = prepared.ticket
    if prepared.replayed_lines:
        beginning = f"continues at {console.view.position}"
    elif options.length().amount:
        beginning = f"starts, {options.length()}"
    else:
        beginning = "starts"
    address = ticket.address
    if options.address and not urls_in(ticket.address):
        address += f" (port {prepared.port} here)"
    learners = count(options.learner_count(), "learner")
    console.show(f"run {prepared.run_dir} {beginning}: syncer at {address}, {learners} on this machine")
    command = _joining_command(options, is_on_this_machine=is_local(ticket, prepared.host))
    for line in how_to_join(prepared.run_dir, ticket, command, prepared.host, prepared.port):
        console.announce(line)
    for line in how_to_add_machines(options, prepared.run_dir):
        console.announce(line)
    console.show(f"output of the learners: {local_folder(prepared.run_dir) / 'logs'}")
    if not prepared.replayed_lines:
        console.show(describe_capacity(prepared.run_dir))


def _joining_command(options: Run, *, is_on_this_machine: bool) -> str:
    """Return the command with which another site joins."""
    words = ["atoll", "run"]
    if options.private_data:
        words.append("--private-data")
    if options.divide_by is not None:
        words += ["--divide-by", options.divide_by]
    if options.no_verify_data:
        words.append("--no-verify-data")
    if options.no_attach:
        words.append("--no-attach")
    if options.stage > 1:
        words += ["--stage", str(options.stage)]
    if options.data_weight is not None:
        words += ["--data-weight", "SAMPLES_OF_THAT_SITE"]
    script = list(options.script)
    if is_on_this_machine:  # It may be started in another folder.
        script = [os.path.abspath(word) if os.path.isfile(word) else word for word in script]
    if not script[0].endswith(".py"):
        words.append("--")
    return shlex.join([*words, *script])


# ------------------------------------------------------------ supervise


def _create_processes(prepared: PreparedRun, command: Sequence[str], console: Console, token: str) -> LocalRun:
    """Return the processes of the run, without starting them. Its scripts join with this token."""
    options = prepared.options
    run_dir = prepared.run_dir
    learners = options.learner_count()
    processes = Processes(run_dir=run_dir, environ=os.environ)
    local_ticket = _local_ticket(prepared, token)

    evaluation = evaluation_command(options.eval)
    helpers = [] if evaluation is None else [processes.evaluation(evaluation, learners)]

    names = [f"l{number}" for number in range(1, learners + 1)]
    variables = {JOIN: str(local_ticket), "ATOLL_STEP_LOGS": os.path.abspath(local_folder(run_dir) / "steps")}
    variables[OWN_SYNCER] = _local_address(prepared)
    variables |= options.script_variables()
    return LocalRun(
        run_dir=local_folder(run_dir),
        syncer=processes.syncer(options),
        scripts=processes.scripts(command, names, options.pause_timeout_s, variables, options.hang_timeout_s),
        helpers=helpers,
        tracker=processes.tracker(options.track) if options.track else None,
        shutdown_timeout_s=options.shutdown_timeout_s,
        pause_timeout_s=options.pause_timeout_s,
        show=console.show,
        tape=_tape_poller(prepared, console, has_evaluation=evaluation is not None),
        other_sites=lambda: _other_sites(console.view, names),
    )


def _other_sites(view: RunView, local_names: Sequence[str]) -> OtherSites:
    """Return whether learners that this command has not started need its syncer."""
    states = [known.state for session, known in view.sessions.items() if session.name not in local_names]
    if any(state.is_online for state in states):
        return OtherSites.ONLINE
    expects_more = view.expected_learners > len(local_names)
    has_trained = view.is_partial or view.participation.settled_slots > 0
    return OtherSites.EXPECTED if has_trained and (states or expects_more) else OtherSites.NONE


def _local_address(prepared: PreparedRun) -> str:
    return format_address(local_host(prepared.host), prepared.port)


def _local_ticket(prepared: PreparedRun, token: str) -> Ticket:
    """Return the ticket for this machine's learners.

    It has the syncer's local address, because the public one may be unreachable from here. Standbys stay in it.
    """
    addresses = [_local_address(prepared)]
    public_addresses = addresses_in(prepared.ticket.address)
    if len(public_addresses) > 1 or prepared.has_other_syncer:  # One URL may lead to several syncers.
        addresses += public_addresses[: ADDRESSES_MAX - 1]
    return replace(prepared.ticket, address=",".join(addresses), token=token)


def _tape_poller(prepared: PreparedRun, console: Console, *, has_evaluation: bool) -> TapePoller:
    """Return a poller that shows the new lines of the tape, and new evaluations, on the console."""
    run_dir = prepared.run_dir
    tape = run_dir / TAPE_FOLDER
    first_file = len(tape_files(tape)) - 1 if prepared.replayed_lines else 0
    reader = TapeReader(tape, first=first_file, skip=prepared.replayed_lines)
    eval_log = EvalLog(run_dir)
    console.view.evaluations.read(eval_log)

    def show_new_lines() -> None:
        for entry in reader.entries():
            if entry.record is not None:
                console.record(entry.record)
        if has_evaluation or console.view.evaluations.fault is not None:
            _show_evaluations(run_dir, console, eval_log)

    bucket_interval_s = poll_s(run_dir, 0.0) if isinstance(run_dir, BucketPath) else None
    return TapePoller(show_new_lines, bucket_interval_s)


def _show_evaluations(run_dir: Location, console: Console, log: EvalLog) -> None:
    """Print the new results and faults of `--eval`, and warn of the first result that has clearly risen."""
    evaluations = console.view.evaluations
    shown_results = evaluations.results
    shown_fault = evaluations.fault
    had_risen = evaluation_rise(console.view) is not None
    evaluations.read(log)
    fault = evaluations.fault
    if fault is not None and (shown_fault is None or shown_fault.kind != fault.kind):
        console.warn(str(fault.as_problem()))
    if evaluations.results == shown_results:
        return
    if not shown_results:
        _show_result_line(run_dir, console)
    new_results = set(evaluations.results) - set(shown_results)
    for result in sorted(new_results, key=lambda result: result.slot):
        console.show(f"evaluation: {result}")
    rise = evaluation_rise(console.view, str(run_dir))
    if rise is not None and not had_risen:
        console.warn(rise)


def _show_result_line(run_dir: Location, console: Console) -> None:
    """Repeat from the evaluation's log which line of the user's command gave the first result."""
    log = local_folder(run_dir) / "logs" / "eval.log"
    with suppress(OSError):  # The result may come from another machine.
        lines = [line for line in read_tail(log, 0, log.stat().st_size) if FIRST_RESULT in line]
        if lines:
            console.show(plain_line(lines[-1]))


# ------------------------------------------------------------ report


def _report(run: LocalRun, run_dir: Location, console: Console, exit_status: int) -> int:
    """Print the summary of the run and what has failed. Return the final exit status."""
    if console.view.phase is ObservedPhase.OVER:
        exit_status = EXIT_OVER  # A signal may have come too late to pause it.
    try:
        if console.view.run is not None:
            _print_summary(run, run_dir, console)
        model = final_model_of(run_dir) if run.failures else None
    except OSError as error:  # Credentials can expire while scripts evaluate and save.
        if run.syncer is None or run.syncer.exit_status != EXIT_OVER:
            raise
        warn(f"the run was over before its store failed ({error.strerror})")
        warn(f"once the store works, get the model with:  atoll export {run_dir} --to DIR")
        return report_failures(run.failures, EXIT_OVER, "the run is over")
    whereabouts = "the run has no model yet" if model is None else f"the run's model is {model}"
    return report_failures(run.failures, exit_status, whereabouts)


def _print_summary(run: LocalRun, run_dir: Location, console: Console) -> None:
    """Write summary.json and print it, with how to continue a run that is not over."""
    is_paused = run.is_paused and console.view.phase is not ObservedPhase.OVER
    if is_paused and ended_term(run_dir) is None:  # The syncer that has taken over writes the summary.
        console.show(how_to_continue(run_dir))
        return
    summary = close_run(run_dir, console.view, is_paused=is_paused)
    console.show_end(closing_lines(run_dir, summary, console.view), summary)
    if not is_paused:
        return
    console.show(how_to_continue(run_dir))
    local_names = {script.child.name for script in run.scripts}
    remote_names = [name for name in console.view.ready_names() if name not in local_names]
    if remote_names and not operator_requests.is_paused(run_dir):
        console.show(
            f"still training elsewhere: {', '.join(remote_names)}; their work is merged when the run continues"
        )
