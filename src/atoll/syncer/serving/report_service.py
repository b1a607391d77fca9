"""Serves `atoll status` and `atoll eval` to machines that have a ticket, but not the run's store.

It also receives a launcher's confirmation that its script has stopped early on purpose (R31).
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import msgspec

from atoll.common.files.bucket import Location
from atoll.protocol.bulk_messages import CONFIRM_STOP, EVALUATED, EVALUATION_FAILED, OBSERVE_QUERY
from atoll.protocol.channel import CONTROL
from atoll.protocol.eval_faults import EvalFault
from atoll.protocol.versions import protocol_fault
from atoll.storage.logs.evaluations import EvalLine, EvalLog, append_eval
from atoll.syncer.machine.events import StopConfirmed
from atoll.syncer.serving.access import CallLimit, name_fault
from atoll.syncer.serving.served_run import ServedRun

CALLS_MAX = 8
SLOT_LINES_MAX = 16
"""Results that are stored for one model. This limits how much a hostile site can write to the store."""
CALL_S = 0.5
"""Least time between two calls of one kind, so that no site can keep the syncer busy or fill its store."""

StatusReader = Callable[[], Awaitable[bytes]]


class Reports:
    """Serves the run's status, and stores the results of evaluations.

    Args:
        run_dir: The run's store.
        run: The run that results must belong to.
        status: Returns the status as JSON.
    """

    def __init__(self, run_dir: Location, run: ServedRun, status: StatusReader | None) -> None:
        self._run_dir = run_dir
        self._run = run
        self._status = status
        self._calls = CallLimit(CALLS_MAX, "open calls")
        self._evals = EvalLog(run_dir)
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._cached_status = b""
        self._cached_until_s = 0.0
        self._lines_by_slot = Counter[int]()

    def handlers(self) -> grpc.GenericRpcHandler:
        """Return the handlers of all calls."""
        calls = {"Status": self.status, "Evaluated": self.evaluated, "EvaluationFailed": self.evaluation_failed}
        return grpc.method_handlers_generic_handler(
            CONTROL, {name: grpc.unary_unary_rpc_method_handler(call) for name, call in calls.items()}
        )

    async def status(self, data: bytes, context: Any) -> bytes:
        """Return the status. Callers that ask at about the same time get the same one."""
        async with self._calls.admitted(context):
            query = OBSERVE_QUERY.read(data)
            if fault := protocol_fault(query.protocol, query.version, "observer"):
                await context.abort(grpc.StatusCode.FAILED_PRECONDITION, fault)
            async with self._reading:
                loop = asyncio.get_running_loop()
                if self._status is not None and loop.time() >= self._cached_until_s:
                    self._cached_status = await self._status()
                    self._cached_until_s = loop.time() + CALL_S
            await asyncio.sleep(CALL_S)
        return self._cached_status

    async def evaluated(self, data: bytes, context: Any) -> bytes:
        """Store the result of an evaluation."""
        async with self._calls.admitted(context), self._writing:
            result = EVALUATED.read(data)
            await self._record(result.run_id, msgspec.convert(result, EvalLine, from_attributes=True), context)
        return b""

    async def evaluation_failed(self, data: bytes, context: Any) -> bytes:
        """Store why an evaluation has no result."""
        async with self._calls.admitted(context), self._writing:
            report = EVALUATION_FAILED.read(data)
            await self._record(report.run_id, report.fault, context)
        return b""

    async def _record(self, run_id: str, outcome: EvalLine | EvalFault, context: Any) -> None:
        if self._run.is_over:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the run is over, so it stores no more results")
        if run_id != self._run.run_id or outcome.slot > self._run.newest_slot():
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this run has no such model")
        if self._lines_by_slot[outcome.slot] >= SLOT_LINES_MAX:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this model was evaluated too often")
        try:
            await asyncio.to_thread(self._store, outcome)
        except OSError:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the run's store fails")
        await asyncio.sleep(CALL_S)

    def _store(self, outcome: EvalLine | EvalFault) -> None:
        if not self._is_stored(outcome):  # A caller repeats its report if the answer was lost.
            append_eval(self._run_dir, outcome)
            self._lines_by_slot[outcome.slot] += 1

    def _is_stored(self, outcome: EvalLine | EvalFault) -> bool:
        results = self._evals.read()
        if isinstance(outcome, EvalFault):
            return outcome == self._evals.fault
        if self._evals.fault is not None:
            return False  # Only a new line clears the fault.
        return any(line.slot == outcome.slot and line.loss == outcome.loss for line in results)


def stop_handlers(dispatch: Callable[[StopConfirmed], None]) -> grpc.GenericRpcHandler:
    """Return the handler of ConfirmStop. A site can speak only for its own learners."""
    calls = CallLimit(CALLS_MAX, "open calls")

    async def confirm_stop(data: bytes, context: Any) -> bytes:
        async with calls.admitted(context):
            session = CONFIRM_STOP.read(data).session
            fault = name_fault(session.name)
            if fault:
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, fault)
            dispatch(StopConfirmed(session))
        return b""

    handler = grpc.unary_unary_rpc_method_handler(confirm_stop)
    return grpc.method_handlers_generic_handler(CONTROL, {"ConfirmStop": handler})
