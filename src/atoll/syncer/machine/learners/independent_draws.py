"""Reports the share of repeats among learners that read the same data in independent orders (R16).

An order that has covered the share x of the data misses a given sample with probability 1 - x. So:

    unread  = product of (1 - x) over all orders
    repeats = min(1, sum of x) - (1 - unread)

Only the first epoch's worth of passes counts, because any further one has to repeat.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from atoll.protocol.messages import Draw
from atoll.protocol.problems import Problem, ProblemKind
from atoll.storage.tape.records import DrawLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.datasets import is_similar_length

REPEATS_MIN = 0.01
SAMPLER_REMEDY = (
    "give all sites the same batch size, accumulation, number of GPUs and seed, and let the sampler divide its batches "
    "among the ranks"
)
STREAM_REMEDY = "use a DataLoader over a map-style data set, or divide the stream's files with atoll.files"


def record_draw(ctx: Context, draw: Draw | None, new_passes: float) -> None:
    """Add a learner's passes to those of its order, and update the run's problem."""
    if draw is None or new_passes <= 0:
        return
    ctx.write(DrawLine(ctx.now_ns, draw, new_passes))
    same_data = {other: passes for other, passes in ctx.data.draws.items() if is_similar_length(other.rows, draw.rows)}
    share = repeated_share(same_data)
    problem = None
    if share >= REPEATS_MIN:
        cause = f"about {share:.0%} of the samples so far were repeats, because the learners draw them independently"
        problem = Problem(cause, SAMPLER_REMEDY if draw.rows else STREAM_REMEDY, kind=ProblemKind.REPEATS)
    ctx.set_problem(ProblemKind.REPEATS, problem)


def repeated_share(draws: Mapping[Draw, float]) -> float:
    """Return the expected share of avoidable repeats, given the passes of each order."""
    total = sum(draw.copies * passes for draw, passes in draws.items())
    unread = math.prod(max(0.0, 1 - passes) ** draw.copies for draw, passes in draws.items())
    repeats = min(1.0, total) - (1 - unread)
    return repeats / total if total else 0.0
