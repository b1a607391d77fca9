"""Reports a site whose ranks wait for each other as a problem of the run, for as long as the wait lasts."""

from atoll.protocol.messages import Heartbeat
from atoll.protocol.problems import Problem
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member

REMEDY = "check that rank's log, or restart the site (`atoll run` does so after --hang-timeout)"


def review_rank_wait(ctx: Context, member: Member, heartbeat: Heartbeat) -> None:
    """Begin or end a learner's wait. It also ends without a heartbeat, once the learner trains again or is gone."""
    name = member.session.name
    key = f"ranks of {name}"
    if heartbeat.awaited_rank is None:
        ctx.set_problem(key, None)
        return
    steps_before = member.liveness.steps_seen
    problem = Problem(f"{name} waits for its rank {heartbeat.awaited_rank}", REMEDY)
    ctx.set_problem(key, problem, until=lambda: member.liveness.steps_seen > steps_before or not member.present)
