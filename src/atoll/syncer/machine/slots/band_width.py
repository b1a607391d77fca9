"""Chooses the widest bands that the syncer has time to orthogonalize (R47).

A *band* is a group of adjacent rows or columns of a matrix. Wider bands give a lower loss, but cost more CPU time.

Neither the time of a step nor the speed of the cores is known in advance. So a run begins with narrow bands, and the
times of their merges predict those of other widths.
"""

from bisect import bisect_left
from collections import deque
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from atoll.common.limits import CORES_MAX
from atoll.common.state_machine import YOUNG
from atoll.method.bands import BAND_ROWS, FIRST_ROWS, UNTIMED_ROWS_MAX, estimate_band_cost, rows_enough
from atoll.method.rules import MERGE_RULES
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.slots.hysteresis import CALM_ROUNDS, SPARE, Hysteresis
from atoll.syncer.machine.slots.merging import merges_at_once
from atoll.syncer.machine.slots.slot import Slot

MERGE_SPARE = 1.5
"""Factor by which a round must outlast its merges, so that they do not queue up."""
NEGLIGIBLE_SHARE = 0.1
"""Share of the syncer's time below which its store, or its merges, are not named as a cause."""
WORK_NS_MIN = 0.25
"""Least time per unit of estimated work that is assumed for very wide bands. A merge may skip most of its bands, as in
a fine-tuning. Its time would then suggest widths that take minutes once the bands are no longer skipped."""


class _Timing(NamedTuple):
    """The times of one merge, without its wait in the queue."""

    bands_ns_per_work: float
    """Time of the orthogonalization, per unit of its estimated work."""
    rest_ns: float
    """Time of the merge without the orthogonalization."""


class BandWidth:
    """Times the merges, and derives the width of bands and the shortest possible round from them."""

    def __init__(self, ctx: Context) -> None:
        config = ctx.config
        self._config = config
        self._ctx = ctx
        enough_rows = rows_enough(ctx.layout)
        # Only wide models may go below the starting width. In a narrow model, that would hardly save any time.
        offered = (rows for rows in BAND_ROWS if rows >= FIRST_ROWS or enough_rows > FIRST_ROWS)
        widths = sorted({min(rows, config.band_rows) for rows in offered})
        self._work = {rows: estimate_band_cost(ctx.layout, rows) for rows in widths}
        wider = [wide for narrow, wide in pairwise(widths) if self._work[wide] != self._work[narrow]]
        self._widths = [widths[0], *wider]
        """The widths to choose from, narrowest first. Each divides the model differently."""
        self.enough_rows = min((rows for rows in self._widths if rows >= enough_rows), default=self._widths[-1])
        """The narrowest width that does not count as too narrow."""
        self.is_settled = False
        """Whether the current width is the result of measurements, and is not about to change."""
        self._narrower = Hysteresis(config.fragments)
        self._timings_max = max(YOUNG, config.fragments)
        self._timings: deque[_Timing] = deque(maxlen=self._timings_max)
        self._merged_ns = 0
        self._commits_ns: deque[int] = deque(maxlen=self._timings_max)
        """Durations of commits that did not overlap. So an outage of the store counts once, however many it delays."""
        self._timed_commit_end_ns = 0
        self._commit_waits = config.fragments / merges_at_once(ctx.layout)
        """How often per round a merge may have to wait for a commit."""

    def record_commit(self, slot: Slot) -> None:
        """Record the times of a merge whose line is stored now. Merges run one at a time."""
        assert slot.merge is not None
        assert slot.plan is not None
        merged_ns = slot.times.merge_started_ns + slot.times.merge_ns
        merge_ns = max(0, merged_ns - max(slot.times.merge_started_ns, self._merged_ns))
        self._merged_ns = max(merged_ns, self._merged_ns)
        bands_ns = min(slot.merge.bands_ns, merge_ns)
        span = self._work[slot.plan.band_rows].span(self._ctx.cores)
        bands_ns_per_work = bands_ns / span if span else 0
        self._timings.append(_Timing(bands_ns_per_work, merge_ns - bands_ns))
        if merged_ns >= self._timed_commit_end_ns:
            self._commits_ns.append(self._ctx.now_ns - merged_ns)
            self._timed_commit_end_ns = self._ctx.now_ns

    def shortest_round_ns(self, band_rows: int | None = None, cores: int | None = None) -> float:
        """Return the shortest round that the syncer can keep up with.

        Args:
            band_rows: The width of the bands. By default, the narrowest.
            cores: The number of cores. By default, as many as the syncer has.
        """
        if band_rows is None:
            band_rows = self._widths[0]
        if cores is None:
            cores = self._ctx.cores
        usual = self._median_timing()
        ns_per_work = usual.bands_ns_per_work
        if band_rows > UNTIMED_ROWS_MAX:
            ns_per_work = max(ns_per_work, WORK_NS_MIN)
        bands_ns = ns_per_work * self._work[band_rows].span(cores)
        merge_ns = bands_ns + usual.rest_ns * self._ctx.cores / cores
        return MERGE_SPARE * (self._config.fragments * merge_ns + self._commit_waits * self._commit_ns())

    def _commit_ns(self) -> float:
        return median(self._commits_ns or [0])

    def describe_shortest_round(self) -> str:
        """Return what the syncer needs its time for. The store is named unless its part is negligible."""
        busy_ns = self.shortest_round_ns() / MERGE_SPARE
        store_share = self._commit_waits * self._commit_ns() / max(1.0, busy_ns)
        store = f"the store needs {self._commit_ns() / 1e9:.3g} s for each write"
        syncer = f"the syncer needs {busy_ns / 1e9:.3g} s to merge a round"
        if store_share > 1 - NEGLIGIBLE_SHARE:
            return store
        return syncer if store_share < NEGLIGIBLE_SHARE else f"{syncer}, and {store}"

    def _median_timing(self) -> _Timing:
        """Return the median of each time. Unlike means, medians ignore a single stall."""
        if not self._timings:
            return _Timing(0, 0)
        return _Timing(
            median(timing.bands_ns_per_work for timing in self._timings),
            median(timing.rest_ns for timing in self._timings),
        )

    def next_rows(self, slot: int, round_ns: float) -> int:
        """Return the width from `slot` on. The synchronous modes keep theirs, so that timing changes no result."""
        rows = self._ctx.traffic.band_rows
        has_bands = MERGE_RULES[self._config.merge].orthogonalizes and self._config.spectral_power > 0
        if self._config.locked or not has_bands or len(self._widths) == 1 or not self._timings:
            return rows
        needed = self._widest_fitting(round_ns)
        ample = self._widest_fitting(round_ns / SPARE)
        # After a takeover, very wide bands may be the choice of a much faster machine.
        at_once = rows > UNTIMED_ROWS_MAX and len(self._timings) < self._timings_max
        # Hysteresis expects higher values to mean less load.
        rows = -self._narrower.next(-rows, -needed, -ample, at_once=at_once)
        self.is_settled = ample <= rows <= needed and slot > CALM_ROUNDS * self._config.fragments
        return rows

    def _widest_fitting(self, round_ns: float) -> int:
        """Return the largest width whose merges fit into a round of this duration, or else the narrowest width."""
        return max((rows for rows in self._widths if self.shortest_round_ns(rows) <= round_ns), default=self._widths[0])

    def cores_needed(self, round_ns: float, band_rows: int | None = None) -> int | None:
        """Estimate the cores with which this width (by default the narrowest) fits into a round. None if none do."""

        def is_enough(cores: int) -> bool:
            return self.shortest_round_ns(band_rows, cores) <= round_ns / SPARE

        counts = range(self._ctx.cores + 1, CORES_MAX)
        index = bisect_left(counts, True, key=is_enough)
        return counts[index] if index < len(counts) else None
