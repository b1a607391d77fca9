"""Starts a machine's worker processes, and restarts those that die or hang."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable
from itertools import chain
from subprocess import PIPE

import msgspec

from atoll.common.python_process import python_command
from atoll.errors import RunError, SyncerGoneError
from atoll.syncer.serving.observer_service import LAST_FETCH_S
from atoll.syncer.serving.router import Router
from atoll.syncer.workers.setup import MachineSetup, WorkerExit, WorkerSetup

MAIN = "atoll.syncer.workers.main"
START_TIMEOUT_S = 600.0
"""Time until the first pulse. Imports can be very slow on a network file system."""
HANG_TIMEOUT_S = 60.0
TIMEOUT_PARTS = 6
USUAL_EXIT_S = 5.0
FIRST_DELAY_S = 0.1
DELAY_MAX_S = 10.0
FAILURES_MAX = 10
"""After this many failures in a row, the machine gives up, so that a standby can take over."""
STEADY_S = 600.0
"""A worker that has run for this long ends a row of failures."""


class Supervisor:
    """The workers of one machine.

    Args:
        setup: What all workers need, including which shards this machine hosts.
        router: The machine's router, from which the workers get their connections.
        notice: Logs a message for the user.
    """

    def __init__(self, setup: MachineSetup, router: Router, notice: Callable[[str], None]) -> None:
        self._setup = setup
        self._router = router
        self._notice = notice
        self.restarts = True
        """Whether to restart a worker that ends. A syncer turns this off before it exits."""

    async def run(self) -> None:
        """Keep the workers running until the run is over. No worker outlives this call, even if it is canceled.

        Raises:
            SyncerGoneError: The syncer is on another machine, and a worker has lost it.
            RunError: The syncer has refused a worker for good, or one keeps failing or cannot read a checkpoint.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for shards in self._setup.placement.workers:
                    group.create_task(self._keep_running(shards))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _keep_running(self, shards: range) -> None:
        setup = WorkerSetup(self._setup, {shard: self._router.handover_to(shard).fds for shard in shards})
        has_remote_syncer = self._setup.placement.machine != 0
        failures = 0
        while self.restarts:
            started_s = time.monotonic()
            status, reason = await _run_worker(setup)
            if status == WorkerExit.RUN_OVER or not self.restarts:
                return
            if status == WorkerExit.REFUSED:
                raise RunError(reason)
            if status == WorkerExit.DISCONNECTED and has_remote_syncer:
                raise SyncerGoneError(reason)
            was_steady = time.monotonic() - started_s > STEADY_S
            failures = 1 if was_steady else failures + 1
            worker = f"worker process {shards[0]}"
            if failures == FAILURES_MAX:
                raise RunError(f"{worker} has ended {failures} times in a row ({reason}); check this machine's memory")
            self._notice(f"{worker} has ended ({reason}); restarting it")
            await asyncio.sleep(min(FIRST_DELAY_S * 2**failures, DELAY_MAX_S))


class LocalWorkers:
    """Runs a supervisor in the background of the syncer. `fail` receives its errors."""

    def __init__(self, supervisor: Supervisor, fail: Callable[[BaseException], None]) -> None:
        self._supervisor = supervisor
        self._task = asyncio.create_task(self._run(fail))

    async def _run(self, fail: Callable[[BaseException], None]) -> None:
        try:
            await self._supervisor.run()
        except Exception as error:
            fail(error)

    def kill(self) -> None:
        self._task.cancel()

    async def end(self, show: Callable[[str], None], *, is_run_over: bool) -> None:
        """End the workers. If the run is over, they first serve the downloads of its final model."""
        self._supervisor.restarts = False
        if is_run_over:
            await asyncio.wait([self._task], timeout=USUAL_EXIT_S)
        if is_run_over and not self._task.done():
            show(f"waiting up to {LAST_FETCH_S:.0f} s for downloads of the last model; Ctrl-C ends that")
            await asyncio.wait([self._task], timeout=LAST_FETCH_S)
        self.kill()
        await asyncio.wait([self._task])


async def _run_worker(setup: WorkerSetup) -> tuple[int | None, str]:
    """Run one worker process to its end. Return its exit status, if it has exited by itself, and the reason."""
    command = python_command(MAIN, str(os.getpid()))
    fds = list(chain.from_iterable(setup.entrances.values()))
    try:
        # In a process group of its own, a worker does not get the terminal's Ctrl-C, even while Python is starting.
        process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, pass_fds=fds, process_group=0)
    except OSError as error:
        return None, f"it cannot start: {error.strerror}"
    assert process.stdin is not None
    assert process.stdout is not None
    try:
        process.stdin.write(msgspec.msgpack.encode(setup))
        process.stdin.close()
        reason = await _read_last_line(process.stdout)
        status = await process.wait()
    except TimeoutError:
        return None, "it did not respond"
    finally:
        if process.returncode is None:
            # `process.kill` would reap a worker that has just exited, and asyncio would then print a warning.
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, signal.SIGKILL)
        await process.wait()
    if status < 0:
        return status, f"killed by signal {-status}"
    return status, reason if reason else f"exit status {status}"


async def _read_last_line(output: asyncio.StreamReader) -> str:
    """Read a worker's output to its end. Raises TimeoutError if its pulses stop."""
    last_line = await _read_line(output, START_TIMEOUT_S)
    while line := await _read_line(output, HANG_TIMEOUT_S):
        last_line = line
    return last_line.decode(errors="replace").strip()


async def _read_line(output: asyncio.StreamReader, timeout_s: float) -> bytes:
    """Read a line, or raise TimeoutError. A stall of this process uses up only one part of the timeout."""
    for _ in range(TIMEOUT_PARTS):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s / TIMEOUT_PARTS):
                return await output.readline()
    raise TimeoutError
