"""The options of `atoll syncer`, and what they mean for a term in which it leads the run."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from atoll.common.files.bucket import Location
from atoll.common.host.cores import usable_cores
from atoll.common.options import advanced, option, required
from atoll.common.script_events import has_launcher
from atoll.common.stdio import warn
from atoll.common.units import quantity
from atoll.monitor.analysis.loss_problems import checkpoints_before_spikes
from atoll.monitor.display.console import Console, OutputOptions, replay_tape
from atoll.monitor.display.run_end import close_run, closing_lines
from atoll.monitor.remote.remote_status import public_status
from atoll.plan.shares import recipe_options_of
from atoll.protocol.channel import addresses_in, format_address, is_loopback
from atoll.protocol.config import settings_of
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.plan import NO_OPTIONS, NO_PLAN
from atoll.protocol.problems import Problem
from atoll.protocol.ticket import Ticket
from atoll.storage.directory.operator_requests import PauseCause, pause_cause
from atoll.storage.directory.process_registry import Listening, read_listening, register_syncer, report_listening
from atoll.storage.directory.run_directory import keeps_contributions
from atoll.storage.directory.terms import read_standby
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.tape.first_settings import check_unedited
from atoll.storage.tape.records import NoticeLine, Record
from atoll.syncer.machine.roles import TermEnd
from atoll.syncer.memory_budget import check_memory
from atoll.syncer.options import SyncerOptions
from atoll.syncer.persistence.bootstrap import has_model, present_config, present_plan, resumed_run
from atoll.syncer.service.continuation import how_to_continue
from atoll.syncer.service.first_options import store_options, with_stored_options
from atoll.syncer.service.run_access import (
    access_of,
    given_address,
    how_to_add_machines,
    how_to_join,
    machines_of,
    urls_in,
)
from atoll.syncer.service.run_options import EXPECTED_LEARNERS_HELP, RunOptions
from atoll.syncer.serving.credentials import (
    Credentials,
    expire_ticket,
    write_ticket,
)
from atoll.syncer.workers.placement import Placement


@dataclass(frozen=True, kw_only=True)
class SyncerCommand(RunOptions, OutputOptions):
    """Serve the run in --run, and create it if it is new. Starts no learners, and needs no GPU.

    Use the same command on several machines: one leads, and the others stand by. Options of the run only create it;
    `atoll set` changes it later. Ctrl-C saves the model and ends this syncer. Exit status 0 means that the run is over.
    """

    run: Location = required(
        "Directory or bucket URL (s3://BUCKET/PATH) of the run. If it holds a run already, that run continues."
    )
    service: bool = option(
        "Keep running after the run is over, so that late sites exit at once. For systemd and Kubernetes.", False
    )
    restart: bool = option("Restart the syncer after a crash. For Slurm, SkyPilot, Ray and a plain shell.", False)
    rate_limit: str | None = advanced('Bandwidth limit of uploads and downloads together, such as "1 Gbit/s".')
    expected_learners: int | None = option(f"{EXPECTED_LEARNERS_HELP} Default: 1.")

    @property
    def cores(self) -> int:
        return usable_cores() if self.syncer_cores is None else self.syncer_cores


def report_term_end(run: Location, console: Console, end: TermEnd, *, is_exiting: bool) -> None:
    """Write summary.json, and print how the term has ended."""
    if end is TermEnd.ROLLED_BACK:
        return
    try:
        _write_end(run, console, is_over=end is TermEnd.OVER, is_exiting=is_exiting)
    except OSError as error:  # The launcher must still get the exit status that says how the run ended.
        console.warn(f"the summary of {run} cannot be written ({error.strerror})")


def _write_end(run: Location, console: Console, *, is_over: bool, is_exiting: bool) -> None:
    if is_over:
        expire_ticket(run)
    elif is_exiting:
        console.announce(how_to_continue(run))
    summary = close_run(run, console.view, is_paused=not is_over)
    if is_over or pause_cause(run) is not PauseCause.NEW_PLAN:  # The run continues in a moment.
        console.show_end(closing_lines(run, summary, console.view), summary)


def check_standby(options: SyncerCommand) -> None:
    """Report now what would prevent a takeover. Then it would be too late to find another machine."""
    run = options.run
    listening = read_listening(run)
    if listening is not None and listening.address is None and not is_loopback(listening.host):
        warn("learners with a ticket cannot find a standby; give all syncers --address FIRST,SECOND")
    opened = resumed_run(run)
    if opened is not None:
        check_unedited(run)
        placement = Placement(opened.config.shards, options.cores, machines_of(options, run))
        check_memory(opened.config, opened.layout, present_plan(run).sites, placement, options.memory_bytes)


def recipe_options_for(options: SyncerCommand) -> RecipeOptions:
    """Return how the sites of an existing run divide their batch, whether or not it has begun."""
    opened = resumed_run(options.run)
    plan = present_plan(options.run)
    if opened is not None and plan != NO_PLAN:
        return recipe_options_of(opened.config, plan.options_with(NO_OPTIONS), has_model=has_model(options.run))
    settings = _run_settings(with_stored_options(options, options.run))
    first = SyncerOptions(run_dir=options.run, settings=settings)
    return recipe_options_of(first.config, first.plan_options)


def term_options(
    options: SyncerCommand, run_id: str, console: Console, previous_term: int | None, listen: tuple[str, int]
) -> SyncerOptions:
    """Convert the command line to the options of a term. A new run has no previous term. Raises ConfigError."""
    stored = None
    if previous_term is not None:
        options = with_stored_options(options, options.run)
        replay_tape(options.run, console, options.init)
        stored = present_config(options.run)
        if has_model(options.run):
            options = replace(options, init=None)  # This machine may lack the file.
    settings = _run_settings(options) if stored is None else stored.to_dict()
    settings["run_id"] = run_id
    host, port = listen
    credentials, address = access_of(options, options.run, host, port)
    reporter = SyncerReporter(options.run, console)

    def on_listening(listening: Listening) -> None:
        ticket = _publish_address(options, listening, address, credentials)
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
        after_term=0 if previous_term is None else previous_term,
        has_standby=len(addresses_in(address)) > 1,
        settings=settings,
        host=host,
        credentials=credentials,
        port=port,
        websocket=bool(urls_in(address)),
        init=options.init,
        keep_contributions=options.keep_contributions or keeps_contributions(options.run),
        memory_bytes=options.memory_bytes,
        cores=options.cores,
        machines=machines_of(options, options.run),
        bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
        on_listening=on_listening,
        on_record=reporter.on_record,
        on_store_problem=reporter.on_store_problem,
        on_notice=console.warn,
        named_checkpoints=lambda: checkpoints_before_spikes(console.view),
        status=reporter.status,
    )


def _run_settings(options: SyncerCommand) -> dict[str, Any]:
    """Return the settings of a new run that follow from the command line."""
    learners = 1 if options.expected_learners is None else options.expected_learners
    settings = settings_of(options, learners=learners, counted_as="--expected-learners")
    settings |= options.length()._asdict()
    settings["hang_timeout_ns"] = int(1e9 * options.hang_timeout_s)
    settings |= options.recipe_settings()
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
            self._console.replay.feed(record)
        else:
            self._console.record(record)

    def on_store_problem(self, problem: Problem | None) -> None:
        self._console.view.alerts.store_problem = problem

    async def status(self) -> bytes:
        """Return the status as JSON, for a site that has only a ticket."""
        view = self._console.view
        with suppress(OSError):  # The status then has older evaluations.
            await asyncio.to_thread(view.evaluations.read, self._eval_log)
            view.standby = await asyncio.to_thread(read_standby, self._run)
        answer = public_status(view)
        view.evaluations.fault = None  # Only these calls refresh it, so the console would show a stale one.
        return answer
