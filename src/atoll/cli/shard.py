"""`atoll shard`."""

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.common.files.bucket import Location, has_file
from atoll.common.host.cores import usable_cores
from atoll.common.limits import CORES_MAX
from atoll.common.options import option, required
from atoll.common.stdio import warn
from atoll.common.units import quantity
from atoll.errors import ConfigError
from atoll.protocol.channel import addresses_in, parse_address, parse_target
from atoll.protocol.config import SHARDS_MAX, check_between
from atoll.protocol.ticket import TICKET_FILE, Access, ticket_in
from atoll.storage.directory.run_directory import check_version
from atoll.syncer.options import DEFAULT_PORT
from atoll.syncer.service.run_access import check_token_is_hidden
from atoll.syncer.serving.credentials import credentials_of


@dataclass(frozen=True, kw_only=True)
class ShardCommand:
    """Add this machine to a syncer that was started with --syncer-machines. Needs no GPU.

    Only a model that is too large for one machine needs this. The command uses all cores, follows a standby, and ends
    with the run. If it dies, merges wait while learners keep training; the same command continues.
    """

    run: Location = required(
        "The run's directory or bucket. If this machine cannot access it, give a directory for its own checkpoints and "
        "--address, and set ATOLL_CREDENTIALS here and for the syncer."
    )
    number: int = option("Number of this machine. The syncer's own is 0.", 1)
    address: str | None = option("Address of the syncer, and after commas of its standbys. Default: the run's.")
    listen: str = option("HOST:PORT at which this machine listens for learners.", f"0.0.0.0:{DEFAULT_PORT}")
    advertise: str | None = option(
        "Where learners reach this machine, if that differs: HOST, HOST:PORT, or a URL that forwards to the --listen "
        "port plus one."
    )
    rate_limit: str | None = option('Largest rate of its transfers, both directions combined, such as "1 Gbit/s".')
    cores: int | None = option("Number of cores to use. Default: all.")


@command(ShardCommand)
def main(options: ShardCommand) -> int:
    """Return 0 when the run is over, 130 if a signal ended the command earlier."""
    from atoll.syncer.workers.extra_machine import MachineOptions, serve_machine

    check_version(options.run)
    cores = usable_cores() if options.cores is None else options.cores
    check_between("cores", cores, 1, CORES_MAX)
    check_between("number", options.number, 1, SHARDS_MAX - 1)
    host, port = parse_address(options.listen, "listen")
    address = _syncer_address(options)
    credentials = credentials_of(options.run, create=False)
    if options.advertise is not None:
        check_token_is_hidden(options.advertise, credentials)
    machine = MachineOptions(
        syncer=Access(address, credentials.internal_token, credentials.tls),
        run_dir=options.run,
        number=options.number,
        cores=cores,
        show=warn,
        host=host,
        port=port,
        advertise=options.advertise,
        bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
    )
    return serve_machine(machine)


def _syncer_address(options: ShardCommand) -> str:
    if options.address is not None:
        for address in addresses_in(options.address):
            parse_target(address)
        return options.address
    if not has_file(options.run / TICKET_FILE):
        raise ConfigError(f"no syncer has started in {options.run} yet; start it first, or give its --address")
    return ticket_in(options.run).address
