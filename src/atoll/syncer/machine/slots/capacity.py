"""Reports a stretched interval with its cause, and what a syncer that limits its run would need.

A slow syncer first narrows its bands, and then lengthens the interval. Both raise the loss.
"""

from collections import deque
from math import ceil
from statistics import median

from atoll.common.state_machine import YOUNG
from atoll.protocol.config import SECOND_NS, SHARDS_MAX
from atoll.protocol.problems import SLOW_SYNCER, Problem, ProblemKind
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import MergeDone
from atoll.syncer.machine.slots.band_width import BandWidth

BUSY_LOAD = 0.4
"""Load of a shard's transfer thread from which it limits the transfers. To learners, that looks like a slow link."""
SERIAL_LOAD_MAX = 0.5
"""Load up to which that thread keeps up, if it has a core of its own."""
CORES_PER_SHARD = 4
"""Cores beyond this number do not speed up a shard's transfers."""
ROUND_MIN_NS = 2 * SECOND_NS
"""Shorter rounds occur only with toy models, for which a larger machine would not help."""
NO_CORES_REMEDY = "more cores would not be enough, but faster ones, a faster store or longer steps would help"


class Capacity:
    """Keeps one problem about the syncer up to date, and one about the longest interval so far."""

    def __init__(self, ctx: Context, bands: BandWidth) -> None:
        self._ctx = ctx
        self._bands = bands
        self._merges: deque[MergeDone] = deque(maxlen=max(YOUNG, ctx.config.fragments))
        self._reported: tuple[int, int] | None = None
        """The stretch and the band width that the current problem describes."""
        self._longest_stretch = ctx.config.usual_stretch
        self._longest_interval: Problem | None = None

    def record_merge(self, merge: MergeDone) -> None:
        self._merges.append(merge)

    def review(self, round_ns: float) -> None:
        """Report or withdraw the problem, given the duration of a round without any stretch."""
        traffic = self._ctx.traffic
        settings = traffic.stretch, traffic.band_rows
        if settings == self._reported:  # Estimates vary from slot to slot, and each new text costs a tape line.
            return
        if traffic.stretch > self._longest_stretch:
            self._longest_stretch = traffic.stretch
            self._longest_interval = self._past_interval(round_ns)
        problem = self._long_interval(round_ns)
        self._ctx.set_problem("interval", self._longest_interval if problem is None else None)
        if problem is None:
            problem = self._narrow_bands(traffic.stretch * round_ns)
        self._reported = None if problem is None else settings
        self._ctx.set_problem("capacity", problem)

    def _are_transfers_slow(self) -> bool:
        return bool(self._merges) and median(merge.transfer_load for merge in self._merges) >= BUSY_LOAD

    def _are_merges_slow(self, round_ns: float) -> bool:
        return self._bands.shortest_round_ns() > (self._ctx.traffic.stretch - 1) * round_ns

    def _describe_interval(self) -> str:
        config = self._ctx.config
        steps = self._ctx.traffic.stretch * config.interval
        return f"{steps} steps instead of {config.usual_stretch * config.interval}"

    def _past_interval(self, round_ns: float) -> Problem:
        """Return a note for the summary. It raises no alert, because a run with slow links is meant to adapt."""
        subject = SLOW_SYNCER
        if self._are_merges_slow(round_ns):
            cause = self._bands.describe_shortest_round()
        elif self._are_transfers_slow():
            cause = "the syncer cannot move the model's bytes faster"
        else:
            subject = "link"
            cause = self._ctx.traffic.stretch_reason
        text = f"the interval grew to {self._describe_interval()}, which may raise the loss; the cause was that {cause}"
        return Problem(text, None, kind=ProblemKind.INTERVAL, subject=subject)

    def _long_interval(self, round_ns: float) -> Problem | None:
        config = self._ctx.config
        stretch = self._ctx.traffic.stretch
        usual_round_ns = config.usual_stretch * round_ns
        if stretch <= config.usual_stretch or usual_round_ns < ROUND_MIN_NS:
            return None
        if self._are_transfers_slow():
            remedy = self._transfer_remedy(ceil(stretch / config.usual_stretch))
        elif self._are_merges_slow(round_ns):
            remedy = self._cores_remedy(self._bands.cores_needed(usual_round_ns))
        else:
            return None  # A learner's link is the cause.
        cause = f"the syncer is so slow that it merges every {self._describe_interval()}"
        return Problem(cause, remedy, kind=ProblemKind.INTERVAL, subject=SLOW_SYNCER)

    def _transfer_remedy(self, speedup: int) -> str:
        """Advise more cores only if they can bring the whole speedup. One thread moves all bytes of a shard."""
        shards = self._ctx.config.shards
        cores = self._ctx.cores
        shards_per_thread = ceil(shards / cores)
        serial_load = speedup * median(merge.transfer_cpu_load for merge in self._merges) / shards_per_thread
        useful_cores = CORES_PER_SHARD * shards
        can_use_twice_the_cores = 2 * cores <= useful_cores
        if can_use_twice_the_cores and serial_load <= SERIAL_LOAD_MAX:
            return self._cores_remedy(min(speedup * cores, useful_cores))
        if shards == SHARDS_MAX:
            return NO_CORES_REMEDY
        more_shards = min(max(2, ceil(serial_load / BUSY_LOAD)) * shards, SHARDS_MAX)
        more_cores = max(cores, CORES_PER_SHARD * more_shards)
        return f"it needs faster cores, or a new run with `--set shards={more_shards}` on {more_cores:,} cores"

    def _narrow_bands(self, round_ns: float) -> Problem | None:
        rows = self._ctx.traffic.band_rows
        wanted = self._bands.enough_rows
        if rows >= wanted or not self._bands.is_settled:
            return None
        cause = f"the syncer is too slow to orthogonalize bands of {wanted:,} rows, so it uses {rows}"
        remedy = self._cores_remedy(self._bands.cores_needed(round_ns, wanted))
        return Problem(f"{cause}, which may raise the loss", remedy)

    def _cores_remedy(self, cores: int | None) -> str:
        return NO_CORES_REMEDY if cores is None else f"it needs about {cores:,} cores instead of {self._ctx.cores}"
