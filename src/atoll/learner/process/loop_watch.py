"""Finds out how a script has left its training loop, if it exits without closing its learner.

Python gives an exit hook neither the exit status nor the exceptions that were caught. But the frame of a function that
has ended still points to its last instruction, which is a return unless an exception has passed through it.
"""

from __future__ import annotations

import dis
import inspect
from enum import Enum, auto
from types import FrameType


class LoopExit(Enum):
    """How the *training function* has ended: the innermost one that was running both at `join` and at a step."""

    RETURNED = auto()
    """It has returned, and so have all its callers."""
    RETURNED_THEN_EXITED = auto()
    """It has returned, and a caller has exited with an unknown status, as in `sys.exit(main())`."""
    EXITED = auto()
    """It has exited with an unknown status."""
    ERROR_SWALLOWED = auto()
    """It has raised an exception, which a caller has caught."""


class LoopWatch:
    """Watches the call stack of one learner's script. Create it during `join`."""

    def __init__(self) -> None:
        # Store ids instead of frames. A frame would keep the local variables of a finished setup function alive.
        self._at_join = [(id(frame), frame.f_code) for frame in _call_stack()]
        self._frames: list[FrameType] = []
        """The training function's callers, outermost first, and then that function."""

    def find_training_function(self) -> None:
        """Keep the frames that were already running at `join`. Call this during the first step."""
        stack = _call_stack()
        self._frames = []
        for frame, at_join in zip(stack, self._at_join, strict=False):
            if (id(frame), frame.f_code) != at_join:
                break
            self._frames.append(frame)

    def how_it_ended(self) -> LoopExit:
        """Return how the training function has ended. Call this from an exit hook."""
        running = _call_stack()
        returned = [_has_returned(frame) for frame in self._frames if frame not in running]
        if all(returned):
            return LoopExit.RETURNED
        if returned[-1]:
            return LoopExit.RETURNED_THEN_EXITED
        return LoopExit.ERROR_SWALLOWED if any(returned) else LoopExit.EXITED

    def close(self) -> None:
        """Release the frames."""
        self._frames = []


def _call_stack() -> list[FrameType]:
    """Return the running frames, outermost first. This module's frames are left out, to avoid a reference cycle."""
    frames = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals is not globals():
            frames.append(frame)
        frame = frame.f_back
    return frames[::-1]


def _has_returned(frame: FrameType) -> bool:
    last_instruction = dis.opname[frame.f_code.co_code[frame.f_lasti]]
    return last_instruction.startswith("RETURN")
