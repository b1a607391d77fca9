"""Entry point of a worker process.

A shard's values are void once its stream to the syncer has ended. So the worker then exits, and its supervisor decides
whether to start another.
"""

import asyncio
import gc
import os
import sys
import traceback
from typing import NoReturn

import msgspec

from atoll.common.host.allocator import tune_allocator
from atoll.common.python_process import die_with_parent, ignore_signals
from atoll.errors import RunError, SyncerGoneError
from atoll.syncer.open_files import DescriptorReserve
from atoll.syncer.workers.hosted_shard import HostedShard
from atoll.syncer.workers.setup import PULSE_S, WorkerExit, WorkerSetup


def _exit(status: int, reason: str = "") -> NoReturn:
    """Exit without waiting for merges and checkpoints in progress, whose results nobody would commit."""
    try:
        print(reason, flush=True)
    finally:
        os._exit(status)


def _crash(error: BaseException) -> NoReturn:
    if isinstance(error, RunError):  # Another worker would fail in the same way.
        _exit(WorkerExit.REFUSED, str(error))
    traceback.print_exception(error)
    _exit(1, repr(error)[:200])


def _send_pulse() -> None:
    print(flush=True)
    asyncio.get_running_loop().call_later(PULSE_S, _send_pulse)


async def _serve(setup: WorkerSetup) -> NoReturn:
    _send_pulse()
    reserve = DescriptorReserve()
    try:
        shards = [HostedShard(setup.machine, number, fds, reserve, _crash) for number, fds in setup.entrances.items()]
        await asyncio.gather(*(shard.serve() for shard in shards))
    except SyncerGoneError as error:
        _exit(WorkerExit.DISCONNECTED, str(error))
    except RunError as error:
        _exit(WorkerExit.REFUSED, str(error))
    except Exception as error:
        _crash(error)
    _exit(WorkerExit.RUN_OVER)


def main(supervisor_pid: int) -> None:
    die_with_parent(supervisor_pid)
    ignore_signals()  # After Ctrl-C or SIGTERM, the syncer still needs its shards for the last checkpoint.
    tune_allocator()
    gc.freeze()
    setup = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=WorkerSetup)
    asyncio.run(_serve(setup))


if __name__ == "__main__":
    main(int(sys.argv[2]))
