"""Carries out the machine's actions on the model: capture, apply an update, revert."""

from __future__ import annotations

from dataclasses import replace
from typing import assert_never

from atoll.learner.machine.events import ApplyUpdate, Capture, Captured, CaptureSeed, ModelAction, Revert, UpdateApplied
from atoll.learner.model_fragments import ModelFragments
from atoll.learner.pending_copies import PendingCopies, PendingCopy
from atoll.learner.pytorch.checks.model_monitor import ModelMonitor
from atoll.learner.step_timers import Timers
from atoll.tensors.bits import PLAIN


class ActionExecutor:
    """Reads and writes the model of one rank.

    async_copies: captures and updates take time, on a GPU or in a learner on several machines. They are finished when
    `end` returns them; otherwise when `do` returns.
    """

    def __init__(self, fragments: ModelFragments, monitor: ModelMonitor, timers: Timers, *, async_copies: bool) -> None:
        self.fragments = fragments
        self.async_copies = async_copies
        self.monitor = monitor
        self._timers = timers
        self._copies = PendingCopies()

    def do(self, action: ModelAction) -> int | tuple[int, ...] | None:
        """Carry out one action. Returns `ModelMonitor.mark` for Capture, and the sizes in bytes for CaptureSeed."""
        # On all ranks alike, whatever they have to do: FSDP2 gathers a parameter for the next pass only where it is
        # sharded, and would wait forever for a rank that has it whole.
        self.fragments.refresh()
        match action:
            case Capture():
                self.fragments.quantized[action.announce.fragment] = action.announce.bits != PLAIN
                return self._capture(action.announce.fragment)
            case ApplyUpdate():
                self._apply(action)
            case Revert():
                with self._timers.timed("apply"):
                    self.fragments.revert(action.fragment)
            case CaptureSeed():
                with self._timers.timed("capture"):
                    return self.fragments.capture_seed(anchors=action.anchors, check=action.check)
            case _:
                assert_never(action)
        return None

    def capture_seed(self, action: CaptureSeed) -> tuple[int, ...]:
        """Carry out `action`; return the size in bytes of every fragment."""
        sizes_bytes = self.do(action)
        assert isinstance(sizes_bytes, tuple)
        return sizes_bytes

    def _capture(self, fragment: int) -> int | None:
        with self._timers.timed("capture"):
            mark = self.monitor.mark(fragment)
            self._begin(self.fragments.begin_capture(fragment), Captured(fragment))
        return mark

    def _apply(self, action: ApplyUpdate) -> None:
        fragment, monitor = action.fragment, self.monitor
        with self._timers.timed("apply"):
            copy = self.fragments.begin_apply(
                fragment, action.staging, action.how, subtract_sent=action.subtract_sent, exact=action.exact
            )

            def write() -> None:
                monitor.before_update(fragment)
                copy.end()
                monitor.after_update(fragment)

            self._begin(replace(copy, end=write), UpdateApplied(fragment))

    def _begin(self, copy: PendingCopy, done: Captured | UpdateApplied) -> None:
        if self.async_copies:
            self._copies.add(copy, done)
        else:
            copy.finish()

    # ------------------------------------------------------------ copies that take time

    @property
    def begun(self) -> int:
        """Number of copies that have not ended."""
        return len(self._copies)

    @property
    def ready(self) -> int:
        """Number of copies, from the oldest on, that can end without waiting."""
        return self._copies.ready

    def end(self, count: int) -> list[Captured | UpdateApplied]:
        """End the `count` oldest copies at this boundary, waiting for them if necessary."""
        if not count:
            return []
        self.fragments.refresh()
        with self._timers.timed("apply"):
            return list(self._copies.end(count))

    def drop_copies(self) -> None:
        """Wait until nothing moves any more, and leave the model as it is."""
        self._copies.drop()
