"""Reports a site that skips all its steps as a problem of the run, until it trains again or ends."""

from atoll.policy.notice_rules import SKIPS_REMEDY
from atoll.protocol.problems import Problem, ProblemKind
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member


def report_skipped_steps(ctx: Context, member: Member) -> None:
    """Begin the problem of a learner that has reported many skipped steps in a row."""
    name = member.session.name
    steps_before = member.liveness.steps_seen

    def has_trained_or_ended() -> bool:
        return member.liveness.steps_seen > steps_before or member.state is MemberState.ENDED

    cause = f"{name} adds nothing, because its steps are skipped or have tokens=0"
    problem = Problem(cause, SKIPS_REMEDY, kind=ProblemKind.SKIPPED_STEPS, subject=name)
    ctx.set_problem(f"skips of {name}", problem, until=has_trained_or_ended)
