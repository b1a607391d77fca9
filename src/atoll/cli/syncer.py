"""`atoll syncer`."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial

from atoll.cli.arguments import command
from atoll.cli.console import Console, Shown, console_for, remember, warn
from atoll.common.allocator import tune_allocator
from atoll.common.bucket import Location, is_unreachable, local_folder
from atoll.common.limits import COUNT_MAX
from atoll.common.options import advanced, option, required
from atoll.common.priority import yield_to_training
from atoll.common.script_events import has_launcher
from atoll.common.units import quantity
from atoll.errors import AtollError, ConfigError, FencedError, NothingMergedError
from atoll.launcher.first_options import store_options, with_stored_options
from atoll.launcher.options import EXPECTED_LEARNERS_HELP, RENAMED_OPTIONS, USUAL, RunOptions
from atoll.launcher.preflight import check_port, check_run_dir, is_over, where_to_listen
from atoll.launcher.process_registry import read_listening, register_syncer, report_listening, unregister_syncer
from atoll.monitor.view.overview import keep_overview
from atoll.monitor.view.reader import fold_run
from atoll.protocol.channel import addresses_in, format_address, is_loopback, is_url, parse_address, websocket_port
from atoll.protocol.config import Length, Method, in_force, settings_of
from atoll.protocol.problems import Problem
from atoll.protocol.ticket import JOIN, TICKET_FILE, Ticket
from atoll.protocol.ticket import OVER as TICKET_OVER
from atoll.protocol.ticket import is_over as is_ticket_over
from atoll.protocol.tls import CREDENTIALS
from atoll.storage.directory.run_directory import TAPE_FOLDER, keeps_contributions, owner_of, read_settings
from atoll.storage.directory.terms import has_standby, newest_number, newest_term
from atoll.storage.logs.evaluations import EvalLog
from atoll.storage.tape.files import past_of
from atoll.storage.tape.records import NoticeLine, Record
from atoll.syncer.machine.slots.tuning import RESCALED, tuned
from atoll.syncer.memory_budget import check_memory
from atoll.syncer.options import Listening, SyncerOptions
from atoll.syncer.persistence.bootstrap import resumed_run
from atoll.syncer.persistence.takeover import OFFERED, TermWatch, stand_by, wait_for_last_syncer
from atoll.syncer.serving.credentials import (
    Credentials,
    credentials_of,
    local_host,
    reachable_address,
    store_ticket,
    write_ticket,
)

ADD_CERTIFICATE = f"add a certificate and its key to {CREDENTIALS}, or unset it (docs/guide/training-loop.md)"


@dataclass(frozen=True, kw_only=True)
class SyncerCommand(RunOptions, Shown):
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
    rate_limit: str | None = advanced(
        'Bandwidth limit of uploads and downloads together, such as "1 Gbit/s". With --shards, each shard has its own.'
    )
    expected_learners: int | None = option(f"{EXPECTED_LEARNERS_HELP} Default: 1.")


@command(SyncerCommand, usual=USUAL, renamed=RENAMED_OPTIONS)
def main(options: SyncerCommand) -> int:
    """Return 0 when the run is over, and 128 plus the signal's number if one paused it."""
    if options.expected_learners is not None and options.expected_learners < 1:
        raise ConfigError(f"expected_learners={options.expected_learners} must be at least 1")
    run = options.run
    begun = owner_of(options.run) is not None
    if begun:
        check_settings(options)
        if not options.standby:
            options = with_stored_options(options, run)
    elif not options.standby:
        check_run_dir(run)
    longer = greater_length(options, run) if begun else None
    keep_overview(run)
    if options.standby:
        return serve_as_standby(options, longer)
    if begun and is_over(run) and longer is None:
        return report_over(run)
    term = wait_for_last_syncer(run, warn) if begun else None
    console = console_for(options)
    if longer is not None:
        term = extend_run(run, longer, console)
    return serve_term(options, console, term, serve_metrics(options, console))


def serve_as_standby(options: SyncerCommand, longer: Length | None) -> int:
    """Take the run over whenever its syncer fails, until it is over or this syncer pauses it."""
    run = options.run
    console = console_for(options)
    if longer is not None:
        raise ConfigError(f"a standby cannot extend the run to {longer}; omit the length, and use `atoll set {run}`")
    if (last := read_listening(run)) is not None and last.address is None and not is_loopback(last.host):
        warn("learners that join with a ticket cannot find a standby; restart the run with --address SYNCER,STANDBY")
    if owner_of(run) is not None and (opened := resumed_run(run)) is not None:
        check_memory(opened.config, opened.layout)  # at the takeover, it would be too late to find another machine
    set_ready = serve_metrics(options, console)
    watch = TermWatch(run)
    while (term := stand_by(run, partial(is_over, run), console.announce, watch)) is not None:
        try:
            return report_over(run) if is_over(run) else serve_term(options, console, term, set_ready)
        except (AtollError, OSError) as error:
            if not (isinstance(error, FencedError) or is_unreachable(error)):
                raise
            warn(str(error) if isinstance(error, FencedError) else f"the store of {run} has failed; trying again")
        unregister_syncer(run)
        set_ready(False)
        console = console_for(options)
    print(over_text(run))
    return 0


def serve_term(
    options: SyncerCommand, console: Console, after_term: int | None, set_ready: Callable[[bool], None]
) -> int:
    """Serve the run until it is over or paused, show its progress and write summary.json. after_term: None if new."""
    tune_allocator()
    from atoll.cli.run_end import close_run, closing_lines
    from atoll.syncer.driver import serve

    run = options.run
    if after_term is not None:
        remember(run, console, options.init)
    options = (
        replace(options, init=None) if console.view.lifecycle.has_model else options
    )  # another machine may lack the file
    syncer_options = syncer_options_of(options, console, after_term, set_ready)
    with console.shown():
        code = serve(syncer_options)
    if code:
        same = "the same command without --standby" if options.standby else "the same command"
        console.announce(f"the run is paused; {same} continues it, and so does --run {run}")
    try:
        if code and (last := newest_term(run)) and (last[0].offered or not last[0].released):
            console.announce(OFFERED)
        if not code:
            store_ticket(run, TICKET_OVER)
        summary = close_run(run, console.view, end="paused" if code else "finished")
        console.closing(closing_lines(run, summary, console.view), summary)
    except BlockingIOError as error:  # the exit status must still tell the launcher how the run ended
        warn(f"the summary of {run} cannot be written ({error.strerror})")
    return code


def check_settings(options: SyncerCommand) -> None:
    """Raise ConfigError if an option contradicts the settings with which the run began."""
    began = read_settings(options.run)
    names = {field.name: field.name for field in fields(Method)} | {"shards": "shards", "expected_learners": "learners"}
    recipe = options.recipe_settings()
    for given, name in (names | {name: name for name in recipe}).items():
        value = getattr(options, given)
        if name in began and value != getattr(SyncerCommand, given) and recipe.get(name, value) != began[name]:
            raise ConfigError(f"{given}={value} differs from {began[name]} in {options.run}/run.toml; omit it")


def over_text(run: Location) -> str:
    """Return the answer to a command that would continue a finished run."""
    remedy = "to keep training, give Atoll a greater --epochs, --steps or --tokens (the script's length is ignored)"
    return f"the run in {run} is over; its model is in {run / 'model'}; {remedy}"


def report_over(run: Location) -> int:
    """Print that a run is over. If its syncer was killed at the very end, first write the model and the summary."""
    from atoll.cli.run_end import close_run
    from atoll.storage.checkpoints.merged_model import MergedReader

    if not is_ticket_over(run):
        if (last := newest_term(run)) is not None and not last[0].released:
            with suppress(NothingMergedError):
                MergedReader(run).export()
        close_run(run, fold_run(run), end="finished")
        store_ticket(run, TICKET_OVER)
    print(over_text(run))
    return 0


def greater_length(options: RunOptions, run: Location) -> Length | None:
    """Return the length on the command line if it extends the run. Raises ConfigError if it contradicts the run's.

    The initial length changes nothing, so that the command that started a run always continues it.
    """
    opened = resumed_run(run)
    given = options.length()
    if opened is None or not any(given):
        return None
    length = opened.config.with_length(given).length
    if length == opened.config.length:
        return None
    past = past_of(run / TAPE_FOLDER, COUNT_MAX, until_damage=True)
    config = in_force(opened.config, past.standing.record().changes)
    if length == config.length or not past.lines:
        return None
    return tuned(config, {unit: value for unit, value in given._asdict().items() if value}).length


def extend_run(run: Location, length: Length, console: Console) -> int:
    """Extend a run that has no syncer, print what that does to its schedules, and return the term that this took."""
    from atoll.cli.run_end import refresh_summary
    from atoll.storage.checkpoints.rollback import IdleRun

    opened = resumed_run(run)
    assert opened is not None
    progress = IdleRun(run, opened.config, opened.layout).extend(length)
    refresh_summary(run)
    console.announce(f"the run now lasts {length}; {RESCALED.format(progress)}")
    return newest_number(run)


def syncer_options_of(
    options: SyncerCommand, console: Console, after_term: int | None, set_ready: Callable[[bool], None]
) -> SyncerOptions:
    """Convert the command line to options of the syncer. Raises ConfigError if no model could work with them."""
    from atoll.monitor.remote.remote_status import public_status

    settings = (
        settings_of(options, learners=options.expected_learners or 1, counted_as="--expected-learners")
        | options.length()._asdict()
    )
    settings |= {"hang_timeout_ns": int(1e9 * options.hang_timeout_s)} | options.recipe_settings()
    host, port = where_to_listen(options.run, options.listen)
    credentials, address = access_of(options, options.run, host, port)

    def on_listening(where: Listening) -> None:
        if not has_launcher():  # `atoll run` has stored the options as the user gave them.
            store_options(options, options.run)
        ticket = write_ticket(options.run, where.run_id, address, credentials)
        report_listening(options.run, replace(where, address=given_address(options, options.run)))
        register_syncer(options.run)
        set_ready(True)
        console.announce(f"syncer of run {where.run_id} listens at {format_address(where.host, where.port)}")
        for line in how_to_join(options.run, ticket, "atoll run -- YOUR_TRAINING_COMMAND", host, port):
            console.announce(line)
        if options.shards not in (None, 1):
            how = f"atoll shard --address {address} --run {options.run}"
            console.announce(f"waiting for {options.shards} shards; start each in another terminal:  {how}")

    def on_store_problem(problem: Problem | None) -> None:
        console.view.alerts.store_problem = problem

    def on_record(record: Record) -> None:
        if isinstance(record, NoticeLine):  # on_notice prints it
            console.view.feed(record)
        else:
            console.record(record)

    evals = EvalLog(options.run)

    async def status() -> bytes:
        with suppress(OSError):  # the status then has older evaluations
            view = console.view
            await asyncio.to_thread(view.evaluations.read, evals)
            view.has_standby = await asyncio.to_thread(has_standby, options.run)
        answer = public_status(console.view)
        console.view.evaluations.fault = None  # Only these calls refresh it, so the console would show a stale one.
        return answer

    run_id = owner_of(options.run)
    if run_id is not None:
        settings["run_id"] = run_id
    return SyncerOptions(
        run_dir=options.run,
        resume=after_term is not None,
        after_term=after_term,
        has_standby=len(addresses_in(address)) > 1,
        settings=settings | {"shards": 1 if options.shards is None else options.shards},
        host=host,
        credentials=credentials,
        port=port,
        websocket=bool(urls_in(address)),
        init=options.init,
        keep_contributions=options.keep_contributions or keeps_contributions(options.run),
        memory_bytes=None if options.memory is None else int(quantity(options.memory, "size", "memory")),
        shard_threads=options.shard_threads,
        bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
        on_listening=on_listening,
        on_record=on_record,
        on_store_problem=on_store_problem,
        on_notice=console.warn,
        status=status,
    )


def serve_metrics(options: SyncerCommand, console: Console) -> Callable[[bool], None]:
    """Serve `--metrics` from now on. Return a function that sets whether learners can join."""
    if options.metrics is None:
        return lambda ready: None
    from atoll.monitor.display.metrics import MetricsPages
    from atoll.monitor.display.web import WebServer

    check_port("metrics port", *parse_address(options.metrics, "metrics"))
    pages = MetricsPages(options.run)
    yield_to_training()  # the server's threads inherit this priority
    server = WebServer(options.metrics, pages.routes)
    console.show(f"metrics: http://{format_address(server.host, server.port)}/metrics")
    return partial(setattr, pages, "ready")


def urls_in(address: str) -> list[str]:
    """Return the addresses in a ticket that need the WebSocket port."""
    return list(filter(is_url, addresses_in(address)))


def given_address(options: RunOptions, run: Location) -> str | None:
    """Return `--address`. A continued run keeps it, because the tickets that others hold lead there."""
    last = read_listening(run)
    return last.address if options.address is None and last is not None else options.address


def access_of(options: RunOptions, run: Location, host: str, port: int) -> tuple[Credentials, str]:
    """Return the credentials and the address in the run's ticket. Raises ConfigError if they cannot work together."""
    given = given_address(options, run)
    address = reachable_address(host, port, given)
    credentials = credentials_of(run)
    last = read_listening(run)
    if (
        last is not None
        and last.address is not None
        and not {*addresses_in(last.address)} <= {*addresses_in(given or "")}
    ):
        warn(f"existing tickets still lead to {last.address}; if that no longer works, send every site a new one")
    if urls_in(address):
        if not credentials.tls:
            raise ConfigError(f"the server at {address} could read the token; {ADD_CERTIFICATE}")
        began = {} if owner_of(run) is None else read_settings(run)
        if (options.shards or began.get("shards", 1)) != 1:
            raise ConfigError(f"address={address} cannot lead to several shards, which each need a port; use HOST:PORT")
        check_port("WebSocket port", host, websocket_port(port))
    if not credentials.tls and (given is not None or not is_loopback(host)):
        warn(f"neither traffic nor the token is encrypted; {ADD_CERTIFICATE}")
    return credentials, address


def is_local(ticket: Ticket, host: str) -> bool:
    """Return whether the ticket of a syncer that listens at `host` works only on this machine."""
    return is_loopback(host) and ticket.address.rpartition(":")[0].strip("[]") == host


def how_to_join(run: Location, ticket: Ticket, script: str, host: str, port: int) -> list[str]:
    """Return lines that say how other machines join. The ticket is a secret, so only a terminal shows it."""
    run = local_folder(run).absolute()
    if is_local(ticket, host):
        return [f"join from this machine:  {JOIN}={shlex.quote(str(run))} {script}"]
    gateway = format_address(local_host(host), websocket_port(port))
    lines = [f"let your tunnel or web server forward {url} to http://{gateway}" for url in urls_in(ticket.address)[:1]]
    if not sys.stdout.isatty():
        return [
            *lines,
            f"to join from another machine, set {JOIN} to the ticket in {run / TICKET_FILE}",
        ]
    return [*lines, f"join from any machine that reaches {ticket.address}:", f"{JOIN}={ticket} {script}"]
