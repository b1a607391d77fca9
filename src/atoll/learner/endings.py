"""Classifies how a learner ends, for the launcher and for the syncer."""

import contextlib
import re
import sys
from collections.abc import Iterator

from atoll import errors
from atoll.common.endings import Ending
from atoll.common.script_events import has_launcher, report_end
from atoll.common.stdio import drop_unwritten_stderr_at_exit
from atoll.learner.machine.events import End
from atoll.learner.notes import inform
from atoll.learner.process.signals import EXIT_TERMINATED
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.protocol.validation import one_line

LOST_PEER = re.compile(r"gloo.*Connection (closed|reset) by peer|ncclRemoteError")
"""Matches the error of a collective whose peer has died. It has no type of its own."""


def ending_of_error(error: BaseException) -> Ending:
    """Return the ending of a learner whose `join` or training loop has raised this exception."""
    if isinstance(error, SystemExit) and error.code == EXIT_TERMINATED:
        return Ending.PREEMPTED
    return error.ending if isinstance(error, errors.AtollError) else Ending.FAILED


def error_of_end(end: End) -> errors.AtollError | None:
    """Return the error that `step` raises after the session has ended, if it has failed."""
    match end.ending:
        case Ending.EVICTED | Ending.LOCKED_OUT:
            return errors.EvictedError(end.reason)
        case Ending.REFUSED:
            return errors.DataKindError(end.reason)
        case Ending.NEW_PLAN:
            return errors.NewPlanError(end.reason)
        case Ending.SYNCER_ABSENT | Ending.SYNCER_ABSENT_AT_END:
            return errors.SyncerLostError(end.reason)
    return None


def is_clean_exit(error: BaseException | None) -> bool:
    """Return whether an exception is `sys.exit(0)`."""
    return isinstance(error, SystemExit) and not error.code


def reason_of_error(error: BaseException) -> Reason:
    """Return the reason that the tape records for an exception.

    For most exceptions, the reason names only the type, because their text may be private.
    """
    if isinstance(error, KeyboardInterrupt):
        return Reason(ReasonCode.INTERRUPTED)
    if isinstance(error, errors.OptimizerError | errors.WasteError):
        return Reason(ReasonCode.FAILED, one_line(str(error)))
    if isinstance(error, errors.DivergedError):
        return Reason(ReasonCode.DIVERGED, one_line(str(error)))
    if isinstance(error, errors.RankError) and error.origin:
        return Reason(ReasonCode.FAILED, one_line(error.origin))
    if _has_lost_rank(error):
        return Reason(ReasonCode.RANK_LOST)
    return Reason(ReasonCode.FAILED, type(error).__name__)


def _has_lost_rank(error: BaseException) -> bool:
    if isinstance(error, errors.RankError):
        return True
    return isinstance(error, RuntimeError) and LOST_PEER.search(str(error)) is not None


def reason_of_stop(*, is_certain: bool) -> Reason:
    """Return the reason for the tape after a script has stopped training without an error."""
    if hasattr(sys, "ps1"):  # In a notebook, the user may join again much later, so the run must wait.
        return Reason(ReasonCode.INTERRUPTED)
    return Reason(ReasonCode.LEFT if is_certain else ReasonCode.STOPPING)


def report_error(ending: Ending, error: BaseException | None) -> None:
    """Send the learner's ending to the launcher, and prepare the exit that a `PlanError` causes.

    With a launcher, that exit has status 0, because torchrun would print any other as a crash.
    """
    report_end(ending, error)
    if isinstance(error, errors.PlanError) and error.code is None:
        error.code = 0 if has_launcher() else errors.EXIT_BAD_INPUT
        inform(str(error))


@contextlib.contextmanager
def report_failed_join() -> Iterator[None]:
    """Send an exception of this block to the launcher, because the script may swallow it."""
    drop_unwritten_stderr_at_exit()  # Every script passes here before Atoll logs its first line.
    try:
        yield
    except BaseException as error:
        report_error(ending_of_error(error), error)
        raise
