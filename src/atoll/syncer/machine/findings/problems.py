"""Publishes the run's lasting problems on the tape, on the console and at every site."""

from atoll.protocol.problems import PROBLEMS_MAX, Problem, ProblemKind, Problems
from atoll.protocol.validation import tidy
from atoll.storage.tape.records import ProblemsLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster


class ProblemPublisher:
    """Publishes the changes of `Context.problems`, in which any part of the machine may record a problem."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._published: dict[str, Problem] = {}

    def publish_changes(self) -> None:
        """Publish the problems if they have changed. The console shows each one when it begins."""
        current = self._ctx.problems
        if current == self._published:
            return
        for key, problem in current.items():
            is_shown_anyway = problem.kind is ProblemKind.INTERVAL and problem.is_past  # as a change of the traffic
            if key not in self._published and not is_shown_anyway:
                self._ctx.notice(str(problem))
        self._published = dict(current)
        message = self._message()
        self._ctx.write(ProblemsLine(self._ctx.now_ns, message.problems))
        for member in self._roster:
            self._ctx.send(member.stream, message)

    def send_to(self, member: Member) -> None:
        """Send the problems to a learner that has just connected."""
        if self._published:
            self._ctx.send(member.stream, self._message())

    def _message(self) -> Problems:
        blocking_first = sorted(self._published.values(), key=lambda problem: not problem.is_blocking)
        return Problems(tuple(tidy(problem) for problem in blocking_first[:PROBLEMS_MAX]))
