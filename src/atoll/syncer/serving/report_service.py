"""Serves `atoll status` and `atoll eval` to machines that have a ticket, but not the run's store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import msgspec

from atoll.common.bucket import Location
from atoll.protocol.bulk_messages import EVALUATED, OBSERVE_QUERY
from atoll.protocol.channel import CONTROL
from atoll.protocol.messages import protocol_fault
from atoll.storage.logs.evaluations import EvalLine, EvalLog, append_eval
from atoll.syncer.serving.access import CallLimit

CALLS_MAX = 8
CALL_S = 0.5
"""Least time between two calls of one kind, so that no site can keep the syncer busy or fill its store."""


class Reports:
    """Handles Status and Evaluated. status: returns it as JSON. reached: returns the newest slot."""

    def __init__(
        self, run: Location, run_id: str, status: Callable[[], Awaitable[bytes]] | None, reached: Callable[[], int]
    ) -> None:
        self._run, self._run_id, self._status, self._reached = run, run_id, status, reached
        self._calls, self._evals = CallLimit(CALLS_MAX, "open calls"), EvalLog(run)
        self._reading, self._writing = asyncio.Lock(), asyncio.Lock()
        self._newest, self._newest_until_s = b"", 0.0

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers of both calls."""
        calls = {"Status": self.status, "Evaluated": self.evaluated}
        return grpc.method_handlers_generic_handler(
            CONTROL, {name: grpc.unary_unary_rpc_method_handler(call) for name, call in calls.items()}
        )

    async def status(self, data: bytes, context: Any) -> bytes:
        """Return the status. Callers that ask at about the same time get the same one."""
        async with self._calls.admitted(context):
            if fault := protocol_fault(OBSERVE_QUERY.read(data).protocol, "observer"):
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, fault)
            async with self._reading:
                if self._status is not None and (loop := asyncio.get_running_loop()).time() >= self._newest_until_s:
                    self._newest, self._newest_until_s = await self._status(), loop.time() + CALL_S
            await asyncio.sleep(CALL_S)
        return self._newest

    async def evaluated(self, data: bytes, context: Any) -> bytes:
        """Store the result of an evaluation."""
        async with self._calls.admitted(context), self._writing:
            result = EVALUATED.read(data)
            if result.run_id != self._run_id or result.slot > self._reached():
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this run has no such model")
            line = msgspec.convert(result, EvalLine, from_attributes=True)
            try:
                await asyncio.to_thread(self._store, line)
            except OSError:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the run's store fails")
            await asyncio.sleep(CALL_S)
        return b""

    def _store(self, line: EvalLine) -> None:
        """Store at most one result per slot. A caller repeats one if the answer was lost, and a hostile one floods."""
        if all(each.slot < line.slot for each in self._evals.read()[-1:]):
            append_eval(self._run, line)
