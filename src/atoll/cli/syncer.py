"""`atoll syncer`."""

from __future__ import annotations

import shlex
import sys
from dataclasses import dataclass, fields, replace
from pathlib import Path

from atoll.cli.arguments import command
from atoll.cli.console import Console, Shown, allow_data_loss, console_for, remember, warn
from atoll.common.allocator import tune_allocator
from atoll.common.atomic_files import write_atomic
from atoll.common.limits import COUNT_MAX
from atoll.common.options import advanced, option, required
from atoll.common.priority import yield_to_training
from atoll.common.units import quantity
from atoll.errors import ConfigError
from atoll.launcher.options import USUAL, RunOptions
from atoll.launcher.preflight import check_port, check_run_dir, is_over, wait_for_last_syncer, where_to_listen
from atoll.launcher.process_registry import read_listening, register_syncer, report_listening
from atoll.protocol.channel import format_address, is_loopback, is_url, parse_address, websocket_port
from atoll.protocol.config import Length, Method, settings_of
from atoll.protocol.ticket import JOIN, TICKET_FILE, Ticket
from atoll.protocol.ticket import OVER as TICKET_OVER
from atoll.protocol.tls import CREDENTIALS
from atoll.storage.records import NoticeLine, Record
from atoll.storage.run_directory import TAPE_FOLDER, keeps_contributions, owner_of, read_settings
from atoll.storage.tape import past_of
from atoll.syncer.bootstrap import resumed_run
from atoll.syncer.credentials import Credentials, credentials_of, local_host, reachable_address, write_ticket
from atoll.syncer.machine.tuning import RESCALED, in_force, tuned
from atoll.syncer.options import Listening, SyncerOptions

ADD_CERTIFICATE = f"add a certificate and its key to {CREDENTIALS}, or unset it (docs/guide/training-loop.md)"


@dataclass(frozen=True, kw_only=True)
class SyncerCommand(RunOptions, Shown):
    """Start a syncer without learners, or continue the run in --run. Needs no GPU.

    Prints how learners on any machine can join. Ctrl-C saves the model and pauses the run; the same command continues
    it. Exit status 0 means that the run is over.
    """

    run: Path = required("Directory of the run: new or empty, or with a run to continue.")
    allow_data_loss: bool = option(
        "If files of the run are damaged or lost, continue from the newest intact ones.", False
    )
    from_learners: bool = advanced(
        "If all model files are lost, continue with the parameters of a learner that is still training. The "
        "tape must be intact.",
        False,
    )
    rate_limit: str | None = advanced(
        'Bandwidth limit of uploads and downloads together, such as "1 Gbit/s". With --shards, each shard has its own.'
    )
    min_ready: int = option("Merging begins when this many learners are ready, or two minutes after the first one.", 1)


@command(SyncerCommand, usual=USUAL)
def main(options: SyncerCommand) -> int:
    """Return 0 when the run is over, and 128 plus the signal's number if one paused it."""
    if options.min_ready < 1:
        raise ConfigError(f"min_ready={options.min_ready} must be at least 1")
    begun = owner_of(options.run) is not None
    for name in ("allow_data_loss", "from_learners"):
        if getattr(options, name) and not begun:
            raise ConfigError(f"{name} needs a run to continue, but {options.run} has none; omit it")
    if options.from_learners and options.allow_data_loss:
        raise ConfigError("from_learners and allow_data_loss exclude each other; give one of them")
    longer = greater_length(options, options.run) if begun else None
    if begun:
        check_settings(options)
        if is_over(options.run) and longer is None:
            print(over_text(options.run))
            return 0
        wait_for_last_syncer(options.run, warn)
    else:
        check_run_dir(options.run)
    console = console_for(options)
    if options.allow_data_loss:
        allow_data_loss(options.run)
    if longer is not None:
        extend_run(options.run, longer, console)
    syncer_options = syncer_options_of(options, console, resume=begun)
    if options.metrics is not None:
        syncer_options = with_metrics(syncer_options, options.metrics, console)
    if begun:
        remember(options.run, console, options.init)
    return serve_run(syncer_options, console)


def check_settings(options: SyncerCommand) -> None:
    """Raise ConfigError if an option contradicts the settings with which the run began."""
    began = read_settings(options.run)
    names = {field.name: field.name for field in fields(Method)} | {"shards": "shards", "min_ready": "learners"}
    for given, name in names.items():
        value = getattr(options, given)
        if name in began and value not in (getattr(SyncerCommand, given), began[name]):
            raise ConfigError(f"{given}={value} differs from {began[name]} in {options.run}/run.toml; omit it")


def over_text(run: Path) -> str:
    """Return the answer to a command that would continue a finished run."""
    return f"the run in {run} is over; its model is in {run / 'model'}; to keep training, increase its length"


def greater_length(options: RunOptions, run: Path) -> Length | None:
    """Return the length on the command line if it extends the run. Raises ConfigError if it contradicts the run's.

    The initial length changes nothing, so that the command that started a run always continues it.
    """
    opened, given = resumed_run(run), options.length()
    if opened is None or not any(given):
        return None
    length = opened.config.with_length(given).length
    if length == opened.config.length:
        return None
    past = past_of(run / TAPE_FOLDER, COUNT_MAX, allow_data_loss=True)
    config = in_force(opened.config, past.standing.record().changes)
    if length == config.length or not past.lines:
        return None
    return tuned(config, {unit: value for unit, value in given._asdict().items() if value}).length


def extend_run(run: Path, length: Length, console: Console) -> None:
    """Extend a run that has no syncer, and print what that does to its schedules."""
    from atoll.cli.run_end import mark_paused
    from atoll.storage.rollback import IdleRun

    opened = resumed_run(run)
    assert opened is not None
    progress = IdleRun(run, opened.config, opened.layout).extend(length)
    mark_paused(run)
    console.announce(f"the run now lasts {length}; {RESCALED.format(progress)}")


def syncer_options_of(options: SyncerCommand, console: Console, *, resume: bool) -> SyncerOptions:
    """Convert the command line to options of the syncer. Raises ConfigError if no model could work with them."""
    settings = settings_of(options, learners=options.min_ready, counted_as="min_ready") | options.length()._asdict()
    host, port = where_to_listen(options.run, options.listen)
    credentials, address = access_of(options, options.run, host, port)

    def on_listening(where: Listening) -> None:
        ticket = write_ticket(options.run, where.run_id, address, credentials)
        report_listening(options.run, replace(where, address=given_address(options, options.run)))
        register_syncer(options.run)
        console.announce(f"syncer of run {where.run_id} listens at {format_address(where.host, where.port)}")
        for line in how_to_join(options.run, ticket, "python train.py", host, port):
            console.announce(line)
        if options.shards not in (None, 1):
            how = f"atoll shard --address {address} --run {options.run}"
            console.announce(f"waiting for {options.shards} shards; start each in another terminal:  {how}")

    def on_record(record: Record) -> None:
        if isinstance(record, NoticeLine):  # on_notice prints it
            console.view.feed(record)
        else:
            console.record(record)

    run_id = owner_of(options.run)
    settings |= {} if run_id is None else {"run_id": run_id}
    return SyncerOptions(
        run_dir=options.run,
        resume=resume,
        from_learners=options.from_learners,
        settings=settings | {"shards": 1 if options.shards is None else options.shards},
        host=host,
        credentials=credentials,
        port=port,
        websocket=is_url(address),
        init=options.init,
        keep_contributions=options.keep_contributions or keeps_contributions(options.run),
        memory_bytes=None if options.memory is None else int(quantity(options.memory, "size", "memory")),
        shard_threads=options.shard_threads,
        bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
        on_listening=on_listening,
        on_record=on_record,
        on_notice=console.warn,
    )


def with_metrics(options: SyncerOptions, listen: str, console: Console) -> SyncerOptions:
    """Serve metrics and health from now on; the options report when learners can join."""
    from atoll.monitor.metrics import MetricsPages
    from atoll.monitor.web import WebServer

    check_port("metrics port", *parse_address(listen, "metrics"))
    pages = MetricsPages(options.run_dir)
    yield_to_training()  # the server's threads inherit this priority
    server = WebServer(listen, pages.routes)
    console.show(f"metrics: http://{format_address(server.host, server.port)}/metrics")

    def on_listening(where: Listening) -> None:
        if options.on_listening is not None:
            options.on_listening(where)
        pages.ready = True

    return replace(options, on_listening=on_listening)


def given_address(options: RunOptions, run: Path) -> str | None:
    """Return `--address`. A continued run keeps it, because the tickets that others hold lead there."""
    last = read_listening(run)
    return last.address if options.address is None and last is not None else options.address


def access_of(options: RunOptions, run: Path, host: str, port: int) -> tuple[Credentials, str]:
    """Return the credentials and the address in the run's ticket. Raises ConfigError if they cannot work together."""
    given = given_address(options, run)
    address, forwarded = reachable_address(host, port, given), given is not None
    credentials = credentials_of(run, host, forwarded=forwarded)
    last = read_listening(run)
    if last is not None and last.address not in (None, given):
        warn(f"existing tickets still lead to {last.address}; if that no longer works, send every site a new one")
    if forwarded and not credentials.token:
        raise ConfigError(f"address={address} needs a token; add one to {CREDENTIALS}, or unset that variable")
    if is_url(address):
        if not credentials.tls:
            raise ConfigError(f"the server at {address} could read the token; {ADD_CERTIFICATE}")
        began = {} if owner_of(run) is None else read_settings(run)
        if (options.shards or began.get("shards", 1)) != 1:
            raise ConfigError(f"address={address} cannot lead to several shards, which each need a port; use HOST:PORT")
        check_port("WebSocket port", host, websocket_port(port))
    if not credentials.tls and (forwarded or not is_loopback(host)):
        warn(f"neither traffic nor the token is encrypted; {ADD_CERTIFICATE}")
    return credentials, address


def how_to_join(run: Path, ticket: Ticket, script: str, host: str, port: int) -> list[str]:
    """Return lines that say how other machines join. The ticket is a secret, so only a terminal shows it."""
    run = run.absolute()
    if not ticket.token:
        return [f"join from this machine:  {JOIN}={shlex.quote(str(run))} {script}"]
    gateway = format_address(local_host(host), websocket_port(port))
    lines = [f"let your tunnel or web server forward {ticket.address} to http://{gateway}"] * is_url(ticket.address)
    if not sys.stdout.isatty():
        return [
            *lines,
            f"to join from another machine, set {JOIN} to the ticket in {run / TICKET_FILE}",
        ]
    return [*lines, f"join from any machine that reaches {ticket.address}:", f"{JOIN}={ticket} {script}"]


def serve_run(options: SyncerOptions, console: Console) -> int:
    """Serve the run until it is over or paused, show its progress and write summary.json."""
    tune_allocator()
    from atoll.cli.run_end import close_run, closing_lines
    from atoll.syncer.driver import serve

    with console.shown():
        code = serve(options)
    if not code:
        write_atomic(options.run_dir / TICKET_FILE, f"{TICKET_OVER}\n".encode())
    if code:
        console.announce(f"the run is paused; the same command continues it, and so does --run {options.run_dir}")
    summary = close_run(options.run_dir, console.view, end="paused" if code else "finished")
    console.closing(closing_lines(options.run_dir, summary, console.view), summary)
    return code
