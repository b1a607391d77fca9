"""`atoll track`: sends a run's metrics to a tracker once per round, and continues where its last start has stopped."""

import threading
import time
from contextlib import suppress
from typing import NamedTuple

import msgspec

from atoll.common.files.atomic_files import write_atomic
from atoll.common.files.bucket import Location, make_folder
from atoll.common.stdio import warn
from atoll.common.wait_notice import WaitNotice
from atoll.control.following import NO_MODEL_YET
from atoll.monitor.analysis.learner_status import LearnerStatus
from atoll.monitor.analysis.status import RunStatus, status
from atoll.monitor.display.trackers import Tracker
from atoll.monitor.view.reader import TapeFollower, not_begun_error
from atoll.monitor.view.run_view import RunView
from atoll.monitor.view.saved_views import decode_saved, encode_saved
from atoll.storage.directory.operator_requests import is_paused
from atoll.storage.directory.process_registry import LAUNCHER, TRACKER, living_pids
from atoll.storage.logs.evaluations import EvalLine
from atoll.storage.tape.files import TapePosition
from atoll.storage.tape.records import MetricsLine, Record

POLL_S = 1.0
SAVE_EVERY_S = 60.0
MERGED = "merged"
"""Name under which the tracker shows the metrics of the whole run."""


def follow(run_dir: Location, follower: TapeFollower, tracker: Tracker, stop: threading.Event) -> None:
    """Send the metrics of a run until it and all its processes on this machine have ended, or until `stop` is set."""
    sent = _read_sent(tracker)
    follower.seek(sent.position)
    sender = MetricsSender(tracker, sent)
    saved_s = time.monotonic()
    notice = WaitNotice(warn)
    while True:
        # Check for the end before reading the tape, so that its last lines are not missed.
        is_stopping = stop.is_set()
        # The launcher waits for this process, so waiting for the launcher would be a deadlock.
        running_names = living_pids(run_dir).keys() - {LAUNCHER, TRACKER}
        sender.evals = follower.evals.read()
        follower.follow_into(sender.feed, sender.view)
        # While other processes run, the syncer may be restarted, or the evaluation may add a result.
        has_ended = not sender.view.phase.has_syncer and not running_names and not is_paused(run_dir)
        if is_stopping or has_ended:
            break
        if time.monotonic() >= saved_s + SAVE_EVERY_S:
            saved_s = time.monotonic()
            sender.save(follower.position)
        _explain_wait(notice, sender.view, running_names)
        stop.wait(POLL_S)
    if sender.view.run is None:
        raise not_begun_error(run_dir)
    sender.evals = follower.evals.read()
    if follower.position != sent.final_position or not sent.evals.issuperset(sender.evals):
        sender.send(is_last=True)
    sent.final_position = follower.position
    sender.save(follower.position)


def _read_sent(tracker: Tracker) -> Sent:
    """Return what the last start has sent. If that is unknown, the tracker gets everything again."""
    with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return decode_saved(tracker.progress_file.read_bytes(), Sent)
    tracker.start_over()
    return Sent()


def _explain_wait(notice: WaitNotice, view: RunView, running_names: set[str]) -> None:
    if not view.phase.has_syncer:
        names = ", ".join(sorted(running_names))
        notice.show(f"the syncer has ended; waiting for {names} (Ctrl-C ends the tracking)", cause="end")
    elif not view.has_model:
        notice.show(NO_MODEL_YET)
    else:
        notice.clear()


class SentTotals(NamedTuple):
    """The totals of a learner when its metrics were last sent."""

    steps: int = 0
    tokens: int = 0
    loss_sum: float = 0.0


class Sent(msgspec.Struct):
    """How far the metrics have been sent."""

    position: TapePosition = TapePosition(0, 0)
    view: RunView = msgspec.field(default_factory=lambda: RunView(live=True))
    slots: int = 0
    step: int = 0
    """The tracker's step of the newest point."""
    final_position: TapePosition | None = None
    """Where a start has last sent the rest of a round, because the run had no syncer."""
    evals: set[EvalLine] = set()
    totals: dict[str, SentTotals] = {}
    script_metrics: dict[str, dict[str, float]] = {}
    """Newest unsent metrics of each learner's script."""


class MetricsSender:
    """Sends metrics once per round of slots. They depend only on the tape, so a restart adds no new points."""

    def __init__(self, tracker: Tracker, sent: Sent) -> None:
        self.view = sent.view
        self.evals: list[EvalLine] = []
        self._tracker = tracker
        self._sent = sent

    def save(self, position: TapePosition) -> None:
        """Record that everything before this position was sent."""
        self._sent.position = position
        with suppress(OSError):  # The next start then repeats more.
            make_folder(self._tracker.progress_file.parent)
            write_atomic(self._tracker.progress_file, encode_saved(self._sent))

    def feed(self, record: Record) -> None:
        """Process one line of the tape."""
        self.view.feed(record)
        if isinstance(record, MetricsLine):
            for name, value in record.values.items():
                # The prefix keeps them apart from Atoll's own metrics, whose names have no slash.
                self._sent.script_metrics.setdefault(record.session.name, {})[f"metrics/{name}"] = value
        settled_slots = self.view.participation.settled_slots
        if self.view.fragments and settled_slots >= self._sent.slots + self.view.fragments:
            self._sent.slots = settled_slots
            self.send()

    def send(self, *, is_last: bool = False) -> None:
        """Send the metrics of the run, and of each learner that has trained since the last call."""
        now = status(self.view)
        step = self.view.participation.settled_slots
        if is_last:
            step += 1  # The last round may already have been sent at this step.
        step = max(step, self._sent.step + 1)
        self._sent.step = step
        for learner in now.learners:
            self._send_learner(learner, step)
        self._send_run(now, step, is_last=is_last)

    def _send_learner(self, learner: LearnerStatus, step: int) -> None:
        curve = self.view.history.curves[learner.name]
        sent = self._sent.totals.get(learner.name, SentTotals())
        if learner.steps == sent.steps:
            return
        self._sent.totals[learner.name] = SentTotals(learner.steps, curve.tokens, curve.loss_sum)
        has_new_loss = curve.tokens > sent.tokens and curve.loss_sum != sent.loss_sum
        self._log(
            learner.name,
            step,
            loss=(curve.loss_sum - sent.loss_sum) / (curve.tokens - sent.tokens) if has_new_loss else None,
            steps=learner.steps,
            tokens=curve.tokens,
            tokens_per_s=learner.tokens_per_s,
            share_of_merges=learner.merged,
            **self._sent.script_metrics.pop(learner.name, {}),
        )

    def _send_run(self, now: RunStatus, step: int, *, is_last: bool) -> None:
        unsent = [result for result in self.evals if result not in self._sent.evals]
        due = [result for result in unsent if is_last or result.slot <= now.slot]
        self._sent.evals.update(due)
        self._log(
            MERGED,
            step,
            evaluated_loss=due[-1].loss if due else None,
            evaluated_slot=due[-1].slot if due else None,
            tokens=now.tokens,
            tokens_per_s=now.tokens_per_s,
            participation=now.participation,
            merged_share=now.kept,
        )

    def _log(self, name: str, step: int, **metrics: float | None) -> None:
        self._tracker.log(name, step, {key: value for key, value in metrics.items() if value is not None})
