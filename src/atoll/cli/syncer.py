"""`atoll syncer`."""

import gc
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from atoll.cli.arguments import command
from atoll.common.files.store_errors import wait_for_store
from atoll.common.host.allocator import tune_allocator
from atoll.common.host.open_files_limit import raise_limit
from atoll.common.host.priority import yield_to_training
from atoll.common.limits import CORES_MAX
from atoll.common.python_process import atoll_command
from atoll.common.stdio import warn
from atoll.monitor.display.console import console_for
from atoll.monitor.view.overview import keep_overview
from atoll.protocol.channel import addresses_in, format_address, parse_address
from atoll.protocol.config import LEARNERS_MAX, check_between
from atoll.storage.directory.run_directory import owner_of
from atoll.syncer.service.continuation import configure_fork, is_unstarted_fork, warn_of_ignored_options
from atoll.syncer.service.driver import SyncerService
from atoll.syncer.service.options import SyncerCommand
from atoll.syncer.service.preflight import ANY_PORT, check_port, free_port
from atoll.syncer.service.run_options import HELP_DEFAULTS


@command(SyncerCommand, usual=HELP_DEFAULTS)
def main(options: SyncerCommand) -> int:
    """Return 0 when the run is over, and 128 plus the number of a signal that ends this syncer earlier."""
    if options.expected_learners is not None:
        check_between("expected_learners", options.expected_learners, 1, LEARNERS_MAX)
    check_between("syncer_cores", options.cores, 1, CORES_MAX)
    if options.listen is not None:
        options = replace(options, listen=_with_fixed_port(options.listen))
    if options.restart:
        return _run_with_restarts(replace(options, restart=False))
    wait_for_store(partial(_check_existing_run, options), warn)
    tune_allocator()
    yield_to_training()  # Every thread that starts from now on inherits this priority.
    raise_limit()
    keep_overview(options.run)
    service = wait_for_store(partial(SyncerService, options, partial(console_for, options)), warn)
    if options.metrics is not None:
        service.on_ready = _serve_metrics(options, options.metrics)
    gc.freeze()
    return service.run()


def _check_existing_run(options: SyncerCommand) -> None:
    """If the run exists, warn of the options that it ignores. A new fork takes its plan from them."""
    if owner_of(options.run) is None:
        return
    if is_unstarted_fork(options.run):
        configure_fork(options.run, options.plan_options())
    warn_of_ignored_options(options, options.run)


def _run_with_restarts(options: SyncerCommand) -> int:
    from atoll.launcher.processes import syncer_arguments  # A syncer itself needs no part of the launcher.
    from atoll.launcher.restarting_syncer import run_with_restarts

    return run_with_restarts(atoll_command("syncer", *syncer_arguments(options, SyncerCommand)))


def _with_fixed_port(listen: str) -> str:
    """Choose a free port once. Otherwise it would change after standing by, and sites would never find it."""
    host, port = parse_address(listen, "listen")
    if port != ANY_PORT:
        return listen
    check_port("listen port", host, port)
    return format_address(host, free_port(host))


def _serve_metrics(options: SyncerCommand, address: str) -> Callable[[bool], None]:
    """Serve `--metrics` from now on. Return a function that sets whether learners can join."""
    from atoll.monitor.display.metrics import MetricsPages
    from atoll.monitor.display.web import WebServer

    host, port = parse_address(address, "metrics")
    check_port("metrics port", host, port)
    pages = MetricsPages(options.run)
    server = WebServer(address, pages.routes, addresses_in(options.address or ""))
    console_for(options).show(f"metrics: http://{format_address(server.host, server.port)}/metrics")

    def set_ready(is_ready: bool) -> None:
        pages.ready = is_ready

    return set_ready
