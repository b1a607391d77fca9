"""A run whose directory or bucket this machine can access."""

import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from atoll.common.files.bucket import Location, poll_s
from atoll.common.wait_notice import reporting_wait
from atoll.control.following import ModelRequest, Reading, RunActivity
from atoll.errors import RunError
from atoll.monitor.analysis.status import RunStatus, status
from atoll.monitor.view.reader import fold_run
from atoll.protocol.config import RunConfig
from atoll.protocol.plan import Plan
from atoll.protocol.reasons import ReasonCode
from atoll.storage.checkpoints.merged_model import MergedReader
from atoll.storage.checkpoints.rollback import IdleRun
from atoll.storage.directory.operator_requests import is_paused
from atoll.storage.directory.process_registry import living_pids
from atoll.storage.directory.run_directory import TAPE_FOLDER, read_settings
from atoll.storage.models.final_model import final_model_of
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import Checkpoint
from atoll.syncer.persistence.bootstrap import present_config, present_plan, resumed_run
from atoll.syncer.persistence.takeover import is_run_over, is_running

POLL_S = 0.1
MODEL_POLL_S = 0.5
EXPLAIN_EVERY_S = 60.0


class StoredRun:
    """A handle on the run in a directory or bucket. All commands ask it whether a run is over, paused or running."""

    def __init__(self, location: Location) -> None:
        self.location = location
        self.tape = location / TAPE_FOLDER

    def status(self) -> RunStatus:
        """Return the status according to the tape. Raises RunError."""
        return status(fold_run(self.location))

    def models(self, scratch: Path | None = None) -> StoredModels:
        """Return a feed of the run's checkpoints. Unlike a remote run's, it needs no scratch folder."""
        return StoredModels(self.location)

    def is_over(self) -> bool:
        return is_run_over(self.location)

    def config(self) -> RunConfig | None:
        """Return the present settings, with all changes; None until a learner has joined."""
        return present_config(self.location)

    def idle(self) -> IdleRun:
        """Return the run for one change without a syncer. A learner must have joined it."""
        opened = resumed_run(self.location)
        assert opened is not None
        return IdleRun(self.location, opened.config, opened.layout)

    def plan(self) -> Plan:
        """Return the present plan; NO_PLAN until a learner has joined."""
        return present_plan(self.location)

    def plan_in_force(self) -> Plan:
        """Return the present plan, with the hyperparameters to which sites are held."""
        hyperparameters = load_past(self.tape, until_damage=True).snapshot.run_state().plan_in_force.hyperparameters
        return replace(self.plan(), hyperparameters=hyperparameters)

    def ancestors(self) -> list[Checkpoint]:
        """Return the checkpoints from which the present model descends, oldest first."""
        return load_past(self.tape, until_damage=True).snapshot.committed.ancestors()

    def has_waiting_sites(self) -> bool:
        """Return whether sites may be waiting in a pause. Even after `atoll resume`, only a syncer releases them."""
        sessions = load_past(self.tape).snapshot.run_state().sessions
        return is_paused(self.location) or any(session.reason.code is ReasonCode.PAUSED for session in sessions)

    def has_syncer(self) -> bool:
        """Return whether a syncer on any machine serves the run, or is about to."""
        return is_running(self.location)

    def has_local_processes(self) -> bool:
        return bool(living_pids(self.location))

    def is_active(self) -> bool:
        """Return whether the run has a syncer, or processes on this machine that may restart it or still finish."""
        return self.has_local_processes() or self.has_syncer()

    def check_not_over(self) -> None:
        """Raise RunError if the location holds no run, or one that is over."""
        read_settings(self.location)
        if self.is_over():
            model = final_model_of(self.location) or self.location / "model"
            raise RunError(f"the run in {self.location} is over; its model is in {model}")

    def wait_while(self, condition: Callable[[], bool], warn: Callable[[str], None]) -> None:
        """Poll until the condition is false. During a long wait, print the run's headline, which names the cause."""
        explain_at_s = time.monotonic() + EXPLAIN_EVERY_S
        with reporting_wait(lambda: self._explain_wait(warn)):  # The condition itself may block.
            while condition():
                if time.monotonic() >= explain_at_s:
                    explain_at_s = time.monotonic() + EXPLAIN_EVERY_S
                    self._explain_wait(warn)
                time.sleep(poll_s(self.location, POLL_S))

    def _explain_wait(self, warn: Callable[[str], None]) -> None:
        warn(f"still waiting, and Ctrl-C ends only this wait. {self.headline()}")

    def headline(self) -> str:
        """Return the first line of the status, or why it cannot be read."""
        try:
            return self.status().headline
        except (RunError, OSError) as error:
            return f"The status cannot be read: {error}"


class StoredModels:
    """A `ModelFeed` that reads the newest checkpoint from a run's store."""

    def __init__(self, location: Location) -> None:
        self._location = location
        self.reader = MergedReader(location)
        self.name = str(location)
        self.activity = RunActivity.RUNNING
        self.newest: Checkpoint | None = None
        """The checkpoint that the last request has found."""

    @property
    def run_id(self) -> str:
        return self.reader.run_id

    def next_model(self, request: ModelRequest) -> Reading:
        deadline_s = time.monotonic() + request.wait_s
        while time.monotonic() < deadline_s and not self.reader.is_inactive:
            remaining_s = max(0.0, deadline_s - time.monotonic())
            time.sleep(min(poll_s(self._location, MODEL_POLL_S), remaining_s))
        self.activity = self._read_activity()  # This comes before the read, so that the last model is not missed.
        self.newest = self.reader.checkpoints()[-1]
        versions = [fragment.version for fragment in self.newest.fragments]
        if request.is_current(self.run_id, versions):
            return Reading(self.activity, None)
        return Reading(self.activity, self.reader.read)

    def _read_activity(self) -> RunActivity:
        if not self.reader.is_inactive:
            return RunActivity.RUNNING
        return RunActivity.OVER if self.reader.has_ended else RunActivity.SUSPENDED
