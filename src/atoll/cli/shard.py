"""`atoll shard`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.common.allocator import tune_allocator
from atoll.common.bucket import Location
from atoll.common.options import option, required
from atoll.common.units import quantity
from atoll.errors import ConfigError
from atoll.launcher.process_registry import read_listening
from atoll.protocol.channel import addresses_in, format_address, parse_address
from atoll.syncer.serving.credentials import credentials_of, local_host


@dataclass(frozen=True, kw_only=True)
class ShardCommand:
    """Store and merge a part of a run's model, for a syncer that was started with --shards. Needs no GPU.

    With the run's own directory as --run it finds the syncer by itself. Elsewhere give --address, and set
    ATOLL_CREDENTIALS here and for the syncer (docs/guide/training-loop.md). The shard ends with the run. If it dies,
    merges wait while learners keep training; the same command continues.
    """

    run: Location = required(
        "Place for its checkpoints: the run's directory or bucket if this machine can access it, or else a directory."
    )
    address: str | None = option(
        "HOST:PORT of the syncer, and after commas of its standbys. Default: that of the run in --run."
    )
    number: int | None = option("Number of the shard, from 0. Default: the one with files in --run, or a free one.")
    listen: str | None = option(
        "HOST:PORT at which learners can reach it. Default: any free port, reachable like the syncer."
    )
    advertise: str | None = option(
        "HOST:PORT that learners use instead, if it differs: a forwarded port, or a host name."
    )
    rate_limit: str | None = option('Largest rate of its transfers, both directions combined, such as "1 Gbit/s".')
    shard_threads: int | None = option("Threads that check and merge. Default: one per core.")


@command(ShardCommand)
def main(options: ShardCommand) -> int:
    """Return 0 when the run is over, 130 if a signal ended the shard earlier."""
    if options.number is not None and options.number < 0:
        raise ConfigError(f"number={options.number} must be at least 0")
    syncer = read_listening(options.run)
    host = "127.0.0.1" if syncer is None else syncer.host
    port = 0
    if options.listen is not None:
        host, port = parse_address(options.listen, "listen")
    address = options.address
    if address is None:
        if syncer is None:
            raise ConfigError(f"no syncer has started in {options.run} yet; start it first, or give its --address")
        address = format_address(local_host(syncer.host), syncer.port)
    for candidate in addresses_in(address):
        parse_address(candidate, "address")
    if options.advertise:
        parse_address(options.advertise, "advertise")
    tune_allocator()
    from atoll.syncer.shard.process import ShardOptions, serve_shard

    def on_listening(where: str) -> None:
        print(f"shard listens at {where} for learners, and connects to the syncer at {address}", flush=True)

    return serve_shard(
        ShardOptions(
            syncer=address,
            run_dir=options.run,
            number=options.number,
            host=host,
            port=port,
            credentials=credentials_of(options.run, create=False),
            advertise=options.advertise or "",
            threads=options.shard_threads,
            bytes_s=None if options.rate_limit is None else quantity(options.rate_limit, "rate", "rate_limit"),
            on_listening=on_listening,
            on_notice=warn,
        )
    )
