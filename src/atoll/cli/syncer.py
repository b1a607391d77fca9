"""`atoll syncer`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from typing import Any

from atoll.cli.arguments import command
from atoll.cli.console import Console, OutputOptions, console_for, replay_tape, warn
from atoll.cli.continuation import extend_run, greater_length, over_text, report_over
from atoll.cli.run_access import access_of, given_address, how_to_add_machines, how_to_join, machines_of, urls_in
from atoll.cli.run_end import close_run, closing_lines
from atoll.common.allocator import tune_allocator
from atoll.common.bucket import Location, is_unreachable
from atoll.common.cores import usable_cores
from atoll.common.limits import CORES_MAX
from atoll.common.options import advanced, option, required
from atoll.common.priority import yield_to_training
from atoll.common.script_events import has_launcher
from atoll.common.units import quantity
from atoll.errors import AtollError, ConfigError, FencedError
from atoll.launcher.first_options import store_options, with_stored_options
from atoll.launcher.handles.stored_run import StoredRun
from atoll.launcher.options import EXPECTED_LEARNERS_HELP, HELP_DEFAULTS, RENAMED_OPTIONS, RunOptions
from atoll.launcher.preflight import check_port, check_run_dir, where_to_listen
from atoll.launcher.process_registry import read_listening, register_syncer, report_listening, unregister_syncer
from atoll.monitor.view.overview import keep_overview
from atoll.protocol.channel import addresses_in, format_address, is_loopback, parse_address
from atoll.protocol.config import LEARNERS_MAX, Length, Method, check_between, settings_of
from atoll.protocol.problems import Problem
from atoll.protocol.ticket import OVER as TICKET_OVER
from atoll.protocol.ticket import Ticket
from atoll.storage.directory.run_directory import keeps_contributions, owner_of, read_settings
from atoll.storage.directory.terms import has_standby, newest_term
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.tape.records import NoticeLine, Record
from atoll.syncer.memory_budget import check_memory
from atoll.syncer.options import Listening, SyncerOptions
from atoll.syncer.persistence.bootstrap import resumed_run
from atoll.syncer.persistence.takeover import OFFERED, TermWatch, stand_by, wait_for_last_syncer
from atoll.syncer.serving.credentials import (
    Credentials,
    store_ticket,
    write_ticket,
)
from atoll.syncer.workers.placement import Placement


@dataclass(frozen=True, kw_only=True)
class SyncerCommand(RunOptions, OutputOptions):
    """Start a syncer without learners, or continue the run in --run. Needs no GPU.

    Prints how learners on any machine can join. Ctrl-C saves the model and pauses the run; the same command continues
    it. Exit status 0 means that the run is over.
    """

    run: Location = required(
        "Directory or bucket URL (s3://BUCKET/PATH) of the run. If it holds a run already, that run continues."
    )
    standby: bool = option(
        "Wait, and take the run over if its syncer fails. This machine must be in the run's --address.", False
    )
    rate_limit: str | None = advanced('Bandwidth limit of uploads and downloads together, such as "1 Gbit/s".')
    expected_learners: int | None = option(f"{EXPECTED_LEARNERS_HELP} Default: 1.")


@command(SyncerCommand, usual=HELP_DEFAULTS, renamed=RENAMED_OPTIONS)
def main(options: SyncerCommand) -> int:
    """Return 0 when the run is over, and 128 plus the signal's number if one paused it."""
    if options.expected_learners is not None:
        check_between("expected_learners", options.expected_learners, 1, LEARNERS_MAX)
    check_between("syncer_cores", _cores_of(options), 1, CORES_MAX)
    run = options.run
    exists = owner_of(run) is not None
    if exists:
        check_settings(options)
        if not options.standby:
            options = with_stored_options(options, run)
    elif not options.standby:
        check_run_dir(run)
    extended_length = greater_length(options, run) if exists else None
    keep_overview(run)
    if options.standby:
        return serve_as_standby(options, extended_length)
    if exists and StoredRun(run).is_over() and extended_length is None:
        return report_over(run)
    previous_term = wait_for_last_syncer(run, warn) if exists else None
    console = console_for(options)
    if extended_length is not None:
        previous_term = extend_run(run, extended_length, console)
    set_ready = serve_metrics(options, console)
    return serve_term(options, console, previous_term, set_ready)


def check_settings(options: SyncerCommand) -> None:
    """Raise ConfigError if an option contradicts the settings with which the run began."""
    stored = read_settings(options.run)
    converted = options.recipe_settings()
    setting_of_option = {field.name: field.name for field in fields(Method)}
    setting_of_option |= {"expected_learners": "learners"}
    setting_of_option |= {name: name for name in converted}
    for option_name, setting_name in setting_of_option.items():
        value = getattr(options, option_name)
        is_given = value != getattr(SyncerCommand, option_name)
        if is_given and setting_name in stored and converted.get(setting_name, value) != stored[setting_name]:
            raise ConfigError(
                f"{option_name}={value} differs from {stored[setting_name]} in {options.run}/run.toml; omit it"
            )


def serve_as_standby(options: SyncerCommand, extended_length: Length | None) -> int:
    """Take the run over whenever its syncer fails, until it is over or this syncer pauses it."""
    run = options.run
    is_over = StoredRun(run).is_over
    console = console_for(options)
    _check_standby(options, extended_length)
    set_ready = serve_metrics(options, console)
    watch = TermWatch(run)
    while (previous_term := stand_by(run, is_over, console.announce, watch)) is not None:
        try:
            return report_over(run) if is_over() else serve_term(options, console, previous_term, set_ready)
        except FencedError as error:
            warn(str(error))
        except (AtollError, OSError) as error:
            if not is_unreachable(error):
                raise
            warn(f"the store of {run} has failed; trying again")
        unregister_syncer(run)
        set_ready(False)
        console = console_for(options)
    print(over_text(run))
    return 0


def _check_standby(options: SyncerCommand, extended_length: Length | None) -> None:
    """Report now what would keep a standby from working. At a takeover, it is too late to find another machine."""
    run = options.run
    if extended_length is not None:
        raise ConfigError(
            f"a standby cannot extend the run to {extended_length}; omit the length, and use `atoll set {run}`"
        )
    listening = read_listening(run)
    if listening is not None and listening.address is None and not is_loopback(listening.host):
        warn("learners that join with a ticket cannot find a standby; restart the run with --address SYNCER,STANDBY")
    opened = None if owner_of(run) is None else resumed_run(run)
    if opened is not None:
        placement = Placement(opened.config.shards, _cores_of(options), machines_of(options, run))
        check_memory(opened.config, opened.layout, placement)


def _cores_of(options: SyncerCommand) -> int:
    return usable_cores() if options.syncer_cores is None else options.syncer_cores


def serve_term(
    options: SyncerCommand, console: Console, previous_term: int | None, set_ready: Callable[[bool], None]
) -> int:
    """Serve the run until it is over or paused, and return the exit status. A new run has no previous term."""
    tune_allocator()
    from atoll.syncer.driver import serve

    if previous_term is not None:
        replay_tape(options.run, console, options.init)
    if console.view.lifecycle.has_model:
        options = replace(options, init=None)  # This machine may lack the file.
    syncer_options = syncer_options_of(options, console, previous_term, set_ready)
    with console.displaying():
        exit_status = serve(syncer_options)
    try:
        _report_end(options, console, is_paused=exit_status != 0)
    except BlockingIOError as error:  # The launcher must still get the exit status that says how the run ended.
        warn(f"the summary of {options.run} cannot be written ({error.strerror})")
    return exit_status


def _report_end(options: SyncerCommand, console: Console, *, is_paused: bool) -> None:
    """Write summary.json, and print how the run has ended."""
    run = options.run
    if is_paused:
        command_text = "the same command without --standby" if options.standby else "the same command"
        console.announce(f"the run is paused; {command_text} continues it, and so does --run {run}")
        newest = newest_term(run)
        if newest is not None and (newest[0].offered or not newest[0].released):
            console.announce(OFFERED)
    else:
        store_ticket(run, TICKET_OVER)
    summary = close_run(run, console.view, is_paused=is_paused)
    console.show_end(closing_lines(run, summary, console.view), summary)


def syncer_options_of(
    options: SyncerCommand, console: Console, previous_term: int | None, set_ready: Callable[[bool], None]
) -> SyncerOptions:
    """Convert the command line to options of the syncer. Raises ConfigError for invalid ones."""
    settings = _run_settings(options)
    host, port = where_to_listen(options.run, options.listen)
    credentials, address = access_of(options, options.run, host, port)
    reporter = SyncerReporter(options.run, console)

    def on_listening(listening: Listening) -> None:
        ticket = _publish_address(options, listening, address, credentials)
        set_ready(True)
        console.announce(
            f"syncer of run {listening.run_id} listens at {format_address(listening.host, listening.port)}"
        )
        for line in how_to_join(options.run, ticket, "atoll run -- YOUR_TRAINING_COMMAND", host, port):
            console.announce(line)
        for line in how_to_add_machines(options, options.run):
            console.announce(line)

    return SyncerOptions(
        run_dir=options.run,
        resume=previous_term is not None,
        after_term=previous_term,
        has_standby=len(addresses_in(address)) > 1,
        settings=settings,
        host=host,
        credentials=credentials,
        port=port,
        websocket=bool(urls_in(address)),
        init=options.init,
        keep_contributions=options.keep_contributions or keeps_contributions(options.run),
        memory_bytes=None if options.memory is None else int(quantity(options.memory, "size", "memory")),
        cores=_cores_of(options),
        machines=machines_of(options, options.run),
        bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
        on_listening=on_listening,
        on_record=reporter.on_record,
        on_store_problem=reporter.on_store_problem,
        on_notice=console.warn,
        status=reporter.status,
    )


def _run_settings(options: SyncerCommand) -> dict[str, Any]:
    """Return the fields of RunConfig that follow from the command line."""
    learners = 1 if options.expected_learners is None else options.expected_learners
    settings = settings_of(options, learners=learners, counted_as="--expected-learners")
    settings |= options.length()._asdict()
    settings["hang_timeout_ns"] = int(1e9 * options.hang_timeout_s)
    settings |= options.recipe_settings()
    run_id = owner_of(options.run)
    if run_id is not None:
        settings["run_id"] = run_id
    return settings


def _publish_address(options: SyncerCommand, listening: Listening, address: str, credentials: Credentials) -> Ticket:
    """Write the files through which learners and other commands find this syncer, and return the ticket."""
    if not has_launcher():  # `atoll run` has stored the options as the user gave them.
        store_options(options, options.run)
    ticket = write_ticket(options.run, listening.run_id, address, credentials)
    report_listening(options.run, replace(listening, address=given_address(options, options.run)))
    register_syncer(options.run)
    return ticket


class SyncerReporter:
    """Passes the syncer's events to the console, and answers requests for the status from the console's view."""

    def __init__(self, run: Location, console: Console) -> None:
        self._run = run
        self._console = console
        self._eval_log = EvalLog(run)

    def on_record(self, record: Record) -> None:
        if isinstance(record, NoticeLine):  # The syncer prints notices through a callback of their own.
            self._console.view.feed(record)
        else:
            self._console.record(record)

    def on_store_problem(self, problem: Problem | None) -> None:
        self._console.view.alerts.store_problem = problem

    async def status(self) -> bytes:
        """Return the status as JSON, for a site that has only a ticket."""
        from atoll.monitor.remote.remote_status import public_status

        view = self._console.view
        with suppress(OSError):  # The status then has older evaluations.
            await asyncio.to_thread(view.evaluations.read, self._eval_log)
            view.has_standby = await asyncio.to_thread(has_standby, self._run)
        answer = public_status(view)
        view.evaluations.fault = None  # Only these calls refresh it, so the console would show a stale one.
        return answer


def serve_metrics(options: SyncerCommand, console: Console) -> Callable[[bool], None]:
    """Serve `--metrics` from now on. Return a function that sets whether learners can join."""
    if options.metrics is None:
        return lambda ready: None
    from atoll.monitor.display.metrics import MetricsPages
    from atoll.monitor.display.web import WebServer

    host, port = parse_address(options.metrics, "metrics")
    check_port("metrics port", host, port)
    pages = MetricsPages(options.run)
    yield_to_training()  # the server's threads inherit this priority
    server = WebServer(options.metrics, pages.routes)
    console.show(f"metrics: http://{format_address(server.host, server.port)}/metrics")

    def set_ready(is_ready: bool) -> None:
        pages.ready = is_ready

    return set_ready
