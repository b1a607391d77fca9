"""`atoll track`."""

from __future__ import annotations

import signal
import threading
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.common.bucket import Location, local_folder
from atoll.common.options import argument, required
from atoll.common.priority import yield_to_training
from atoll.common.wait_notice import WaitNotice
from atoll.integrations.trackers import TRACKERS, Tracker, check_tracker
from atoll.launcher.model_waits import NO_MODEL_YET
from atoll.launcher.process_registry import LAUNCHER, TRACKER, registered
from atoll.monitor.analysis.status import status
from atoll.monitor.view.reader import TapeFollower, not_begun_error
from atoll.monitor.view.run_view import RunView
from atoll.storage.directory.run_directory import read_settings
from atoll.storage.logs.evaluations import EvalLine
from atoll.storage.tape.records import MetricsLine, Record

POLL_S = 1.0
MERGED = "merged"
"""Name under which the tracker shows the metrics of the whole run."""


@dataclass(frozen=True, kw_only=True)
class Track:
    """Log the metrics of a run to Weights & Biases or TensorBoard, during the run or afterwards."""

    run: Location = argument("Directory or bucket of the run.")
    to: str = required("wandb or tensorboard. Without an API key, wandb writes files that `wandb sync` uploads.")


@command(Track)
def main(options: Track) -> int:
    """Follow the run until it is over, paused or interrupted. Ctrl-C ends only the tracking.

    After SIGTERM it sends what is on the tape, and ends.
    """
    check_tracker("to", options.to)
    yield_to_training()
    follower = TapeFollower(options.run)
    stop = threading.Event()
    local_folder(options.run).mkdir(parents=True, exist_ok=True)
    before = signal.signal(signal.SIGTERM, lambda number, frame: stop.set())
    try:
        with closing(
            TRACKERS[options.to](local_folder(options.run), str(read_settings(options.run)["run_id"]))
        ) as tracker:
            follow(options.run, follower, tracker, stop)
    finally:
        signal.signal(signal.SIGTERM, before)
    return 0


def follow(run_dir: Location, follower: TapeFollower, tracker: Tracker, stop: threading.Event) -> None:
    """Send the metrics of a run until it and all its processes on this machine have ended, or until `stop` is set."""
    figures = Figures(tracker)
    ended = False
    notice = WaitNotice(warn)
    while not ended:
        ended = stop.is_set()  # this check comes before the read, so that nothing is missed
        running = {name for name, process in registered(run_dir).items() if process.alive}
        figures.evals = follower.evals.read()
        follower.follow_into(figures.feed, figures.view)
        # The syncer may be restarted, and the evaluation outlives it. The launcher waits for this process.
        ended |= not figures.view.phase.has_syncer and running <= {LAUNCHER, TRACKER}
        if not ended:
            _explain_wait(notice, figures.view, running - {LAUNCHER, TRACKER})
            stop.wait(POLL_S)
    if figures.view.run is None:
        raise not_begun_error(run_dir)
    figures.evals = follower.evals.read()
    figures.send(last=True)


def _explain_wait(notice: WaitNotice, view: RunView, running: set[str]) -> None:
    if not view.phase.has_syncer:
        notice.show(f"the syncer has ended; waiting for {', '.join(sorted(running))} (Ctrl-C ends the tracking)", "end")
    elif not view.lifecycle.has_model:
        notice.show(NO_MODEL_YET)
    else:
        notice.clear()


class Figures:
    """Sends metrics once per round of slots. The same tape always gives the same metrics, so a restart adds none."""

    def __init__(self, tracker: Tracker) -> None:
        self.view = RunView(live=True)
        self.evals: list[EvalLine] = []
        self._tracker = tracker
        self._sent_slots = 0
        self._sent_evals: set[EvalLine] = set()
        self._sent: dict[str, tuple[int, int, float]] = {}
        """Steps, tokens and sum of losses of each learner when its metrics were last sent."""
        self._metrics: defaultdict[str, dict[str, float]] = defaultdict(dict)
        """Newest metrics of each learner's script since then."""

    def feed(self, record: Record) -> None:
        """Process one line of the tape."""
        self.view.feed(record)
        if isinstance(record, MetricsLine):
            self._metrics[record.session.name].update(
                {f"metrics/{name}": value for name, value in record.values.items()}  # Atoll's own names have no slash
            )
        if self.view.fragments and self.view.participation.settled_slots >= self._sent_slots + self.view.fragments:
            self._sent_slots = self.view.participation.settled_slots
            self.send()

    def send(self, *, last: bool = False) -> None:
        """Send the metrics of the run, and of each learner that has trained since the last call."""
        now = status(self.view)
        slots = self.view.participation.settled_slots + last
        for learner in now.learners:
            curve = self.view.history.curves[learner.name]
            steps, tokens, loss_sum = self._sent.get(learner.name, (0, 0, 0.0))
            if learner.steps == steps:
                continue
            self._sent[learner.name] = learner.steps, curve.tokens, curve.loss_sum
            known = curve.tokens > tokens and curve.loss_sum != loss_sum
            self._log(
                learner.name,
                slots,
                loss=(curve.loss_sum - loss_sum) / (curve.tokens - tokens) if known else None,
                steps=learner.steps,
                tokens=curve.tokens,
                tokens_per_s=learner.tokens_per_s,
                share_of_merges=learner.merged,
                **self._metrics.pop(learner.name, {}),
            )
        evals = [line for line in self.evals if (last or line.slot <= now.slot) and line not in self._sent_evals]
        self._sent_evals.update(evals)
        self._log(
            MERGED,
            slots,
            evaluated_loss=evals[-1].loss if evals else None,
            evaluated_slot=evals[-1].slot if evals else None,
            tokens=now.tokens,
            tokens_per_s=now.tokens_per_s,
            participation=now.participation,
            merged_share=now.kept,
        )

    def _log(self, name: str, slots: int, **figures: float | None) -> None:
        self._tracker.log(name, slots, {key: value for key, value in figures.items() if value is not None})
