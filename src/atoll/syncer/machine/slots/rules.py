"""Clock and grace as pure functions.

They serve the syncer, for one run (engine.py), and the goodput simulator, for many runs at once
(benchmarks.paper.goodput). A `Number` is therefore one number or an array; a caller that passes arrays also passes the
functions that compare two of them (`least=numpy.minimum, most=numpy.maximum`). `RunConfig.quorum_of` returns the size
of the quorum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

Number = Any
Choose = Callable[[Any, Any], Any]


def clock_after(clock: Number, new_steps: Number, *, run_steps: Number, most: Choose = max) -> Number:
    """Return a learner's clock after a report of `new_steps`: max(c + n, S) (R2).

    run_steps: S, the run's clock. A slow learner is carried along, so that it can set the pace when faster ones fail.
    """
    return most(clock + new_steps, run_steps)


def grace_ns(
    step_ns: Number, waits_ns: Number, *, factor: Number, overlap: Number, least: Choose = min, most: Choose = max
) -> Number:
    """Return how long a slot waits for more learners than its quorum.

    gamma * [tau * xi_step - (xi_quorum + xi_sync)] (Eq. 3), with factor = gamma and overlap = tau. step_ns: xi_step, of
    the K-th fastest ready learner. waits_ns: xi_quorum + xi_sync. The result is not rounded and never negative. It is
    always below one step, where the paper says "about one step" (R5).
    """
    window_ns = factor * (overlap * step_ns - waits_ns)
    return most(0.0, least(window_ns, step_ns - 1))


def takes_part(named_slot: Number, slot: Number) -> Number:
    """Return whether a contribution takes part in `slot`. It is merged in the slot that it names, or never."""
    return named_slot == slot
