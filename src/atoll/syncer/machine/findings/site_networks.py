"""Reports a site whose own network cannot carry the model between its machines in every round."""

from atoll.policy.link_fit import LOAD, format_mbit
from atoll.protocol.messages import SiteNetwork
from atoll.protocol.problems import Problem, ProblemKind
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member

REMEDY = "restart it with NCCL_SOCKET_IFNAME set to a faster network, such as IP over InfiniBand"
SOLVED_SHARE = 0.7
"""The problem ends if the site needs at most this share of its rate. The duration of rounds varies."""


def review_site_network(ctx: Context, member: Member, network: SiteNetwork, round_ns: int) -> None:
    """Begin or end a learner's problem, which ends with its session. `round_ns` is 0 while the pace is unknown."""
    if not network.bytes_per_s or not round_ns:
        return
    name = member.session.name
    key = f"network of {name}"
    needed_bytes_per_s = network.round_bytes / (LOAD * round_ns / 1e9)
    if needed_bytes_per_s <= SOLVED_SHARE * network.bytes_per_s:
        ctx.set_problem(key, None)
    elif needed_bytes_per_s > network.bytes_per_s and key not in ctx.problems:
        cause = (
            f"{name} may miss merges, because the network between its nodes carries "
            f"{format_mbit(network.bytes_per_s)} of the {format_mbit(needed_bytes_per_s)} that it needs"
        )
        problem = Problem(cause, REMEDY, kind=ProblemKind.SITE_NETWORK)
        ctx.set_problem(key, problem, until=lambda: member.state is MemberState.ENDED)
