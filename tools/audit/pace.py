"""Recounts the learners' clocks from their reports, and checks each slot's quorum and waits (R2, R3, R5)."""

import math

from tools.audit.checks import require, require_close
from tools.audit.files import Line
from tools.audit.run import Run, Session, session_of

STRIDE_MAX = 1000
GRACE_ROUNDING_NS = 4


def check_pace(run: Run) -> int:
    """Check all clocks, quorums and the run's progress. Return the number of slots with a quorum."""
    check = _PaceCheck(run)
    for line in run.lines:
        check.read(line)
    check.check_total_work()
    return check.slot


class _Clocks:
    """The step of the run that each session has reached."""

    def __init__(self) -> None:
        self.run_steps = 0
        self.current: dict[Session, int] = {}
        self._stored: dict[Session, int] = {}
        """The clocks with which a restarted syncer begins."""
        self._own_steps: dict[Session, int] = {}
        self.catching_up: set[Session] = set()
        """Sessions whose queued reports are still arriving. They do not count toward a quorum."""

    def add(self, session: Session) -> None:
        self.current[session] = self.run_steps
        self._stored[session] = self.run_steps
        self._own_steps[session] = 0

    def restart(self) -> None:
        self.current = dict(self._stored)
        self.catching_up = set()

    def check_report(self, line: Line, stride: int) -> None:
        """Advance a clock by one for every `stride` steps of its session."""
        session = session_of(line)
        new_steps = line["steps"] // stride - self._own_steps[session] // stride
        self._own_steps[session] = line["steps"]
        if line["queued"]:
            self.catching_up.add(session)
        else:
            self.catching_up.discard(session)
        was_not_ready = self.current[session] == 0 < self.run_steps
        if was_not_ready:
            new_steps = min(new_steps, 0)
        clock_min = 0 if line["queued"] else self.run_steps
        clock = max(self.current[session] + new_steps, clock_min)
        require(new_steps >= 0 and line["clock"] == clock, f"line {line['i']}: clock {line['clock']}, not {clock}")
        self.current[session] = clock
        self._stored[session] = clock

    def votes(self, ready: list[Session]) -> int:
        return sum(self.current[session] >= self.run_steps for session in ready if session not in self.catching_up)

    def end_slot(self, ready: list[Session]) -> None:
        """Drop each session's lead over the run, and reset the clocks of those that are not ready."""
        for session in self.current:
            if session not in ready:
                self.current[session] = 0
                self._stored[session] = 0
                continue
            self._stored[session] = min(self._stored[session], self.run_steps)
            if session not in self.catching_up:
                self.current[session] = min(self.current[session], self.run_steps)


class _PaceCheck:
    def __init__(self, run: Run) -> None:
        self._run = run
        self._settings = dict(run.settings)
        self._is_lockstep = run.settings["mode"] != "decoupled"
        self._clocks = _Clocks()
        self._states: dict[Session, str] = {}
        self._quorums: dict[int, Line] = {}
        self.slot = 0
        self._measured_batch_tokens = 0.0
        self._stretch = 1
        self._covered_slots = 0
        """The run's steps so far, in slots that are not stretched."""
        self._progress = 0.0
        self._positions = [0.0]
        """The progress at each quorum, in the run's unit."""

    @property
    def _length(self) -> float:
        """The run's length in its own unit. Steps are rounded up to whole slots."""
        slot_steps = self._run.slot_steps
        steps = math.ceil(self._settings["steps"] / slot_steps) * slot_steps
        return steps or self._settings["tokens"] or self._settings["epochs"]

    @property
    def _ready(self) -> list[Session]:
        return [session for session, state in self._states.items() if state == "ready"]

    def read(self, line: Line) -> None:
        checks = {
            "reportline": self._check_report,
            "memberline": self._check_member,
            "settingsline": self._check_change,
            "reopenedline": self._check_rollback,
            "quorumline": self._check_quorum,
            "closedline": self._check_close,
        }
        checks.get(line["kind"], self._follow)(line)

    def _follow(self, line: Line) -> None:
        """Take a line that has nothing to check."""
        match line["kind"]:
            case "trafficline":
                self._stretch = line["stretch"]
            case "fleetline":
                self._measured_batch_tokens = line["batch_tokens"]
            case "clockjumpline":
                self._clocks.catching_up.update(self._clocks.current)
            case "resumedline":
                self._clocks.restart()
            case "grantline":
                self._clocks.add(session_of(line))

    def _check_report(self, line: Line) -> None:
        self._clocks.check_report(line, self._stride(line))

    def _stride(self, report: Line) -> int:
        """Return how many steps of a learner with a small batch count as one step of the run."""
        if not report["steps"] or not report["tokens"] or self._settings["quorum"]:
            return 1
        own_batch = report["tokens"] / report["steps"]
        batch = self._measured_batch_tokens or self._run.first_batch_tokens
        return min(STRIDE_MAX, math.ceil(batch / own_batch)) if batch >= 1.5 * own_batch else 1

    def _check_member(self, line: Line) -> None:
        session = session_of(line)
        before = self._states.get(session, "joining")
        require(before == line["before"], f"line {line['i']}: {session} was {before}")
        if before == "away":
            self._clocks.catching_up.add(session)
        self._states[session] = line["state"]

    def _check_change(self, line: Line) -> None:
        if line["refused"]:
            return
        old_length = self._length
        self._settings.update(line["changes"])
        require(self._length >= old_length, f"line {line['i']}: the run became shorter")
        if self._length > old_length:
            require_close(self._progress * old_length / self._length, line["progress"], f"line {line['i']}: progress")
            self._progress = line["progress"]

    def _check_rollback(self, line: Line) -> None:
        require(set(self._states.values()) <= {"ended"}, f"line {line['i']}: a session outlives the rollback")
        self.slot = line["slot"]
        self._progress = line["progress"]
        position = self._progress * self._length
        was_passed = any(math.isclose(position, passed) for passed in self._positions)
        require(was_passed, f"the run never had progress {self._progress}")
        self._covered_slots = round(position / self._run.slot_steps)

    def _check_quorum(self, line: Line) -> None:
        slot = line["slot"]
        settings = self._run.settings_at(slot)
        ready = self._ready
        needed = self._quorum_size(line, settings["quorum"])
        require((slot, line["needed"], line["ready"]) == (self.slot + 1, needed, len(ready)), f"quorum of {slot}")
        self._check_steps(line, settings["stretch_max"])
        self._check_progress(line)
        votes = self._clocks.votes(ready)
        has_spent_budget = not settings["steps"] and self._progress == 1
        require(self._is_lockstep or votes >= needed or has_spent_budget, f"slot {slot} had {votes} of {needed} clocks")
        self._clocks.end_slot(ready)
        window_ns = settings["overlap"] * line["step_ns"] - line["quorum_wait_ns"] - line["sync_ns"]
        grace_ns = max(0, min(settings["grace_factor"] * window_ns, line["step_ns"] - 1))
        is_right = line["grace_ns"] == 0 or abs(grace_ns - line["grace_ns"]) <= GRACE_ROUNDING_NS
        require(is_right, f"grace of slot {slot}: {line['grace_ns']} ns, not {grace_ns}")
        self.slot = slot
        self._quorums[slot] = line

    def _quorum_size(self, line: Line, fixed_quorum: int) -> int:
        ready_count = len(self._ready)
        if line["needed"] == 0:  # A pause needs no quorum.
            return 0
        if self._is_lockstep:
            return ready_count
        if fixed_quorum:
            return max(1, min(fixed_quorum, ready_count))
        return min(max(1, (ready_count + 1) // 2), line["needed"])  # Learners that are behind do not count.

    def _check_steps(self, line: Line, stretch_max: int) -> None:
        """Check the steps in a slot. The last slot takes all that are left, and that of a pause needs none."""
        slot_steps = self._run.slot_steps
        slots_left = self._length // slot_steps - self._covered_slots
        is_last = self._settings["steps"] and slots_left < 2 * self._stretch
        stretch = slots_left if is_last else self._stretch
        if line["needed"] == 0:
            stretch = 1
        require(line["stretch"] == stretch < 2 * stretch_max, f"length of slot {line['slot']}")
        new_steps = line["steps"] - self._clocks.run_steps
        steps_min = stretch * slot_steps if line["needed"] else 0
        require(new_steps >= steps_min, f"steps of slot {line['slot']}")
        self._covered_slots += new_steps // slot_steps
        self._clocks.run_steps = line["steps"]

    def _check_progress(self, line: Line) -> None:
        progress = line["progress"]
        message = f"progress of slot {line['slot']}"
        require(self._progress < 1 and progress >= self._progress - 1e-9, message)
        if self._settings["steps"]:
            require(progress == self._covered_slots * self._run.slot_steps / self._length, message)
        self._progress = progress
        self._positions.append(progress * self._length)

    def _check_close(self, line: Line) -> None:
        slot = line["slot"]
        ready = self._ready
        reason, _ = line["reason"]
        quorum = self._quorums.get(slot)  # The slots of a final round have none.
        require(line["ready"] == len(ready), f"slot {slot}: {len(ready)} were ready")
        is_pause = quorum is not None and quorum["needed"] == 0
        require(is_pause == (reason == "pausing"), f"slot {slot} closed for a pause")
        if reason == "all_announced":
            participants = {tuple(session) for session, _, _ in line["participants"]}
            require(set(ready) <= participants, f"slot {slot} closed early")
        elif reason not in ("next_quorum", "pausing"):
            grace_ns = 0 if quorum is None else quorum["grace_ns"]
            require(line["waited_ns"] >= grace_ns, f"slot {slot} closed early")

    def check_total_work(self) -> None:
        """Require the learners to have done at least the work that the final progress stands for."""
        passes = sum({session_of(line): line["passes"] for line in self._run.of_kind("reportline")}.values())
        tokens = sum(end["tokens"] for end in self._run.session_ends.values())
        needs_more = f"the progress of {self._progress} needs more than"
        require(self._progress * self._settings["epochs"] <= passes + 1e-6, f"{needs_more} {passes} passes")
        require(self._progress * self._settings["tokens"] <= tokens + 0.5, f"{needs_more} {tokens} tokens")
