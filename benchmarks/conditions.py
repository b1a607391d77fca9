"""The timing under which the rehearsal and the quality trials run: what users get, in virtual time.

*Near* is calibrated with real sites of two ranks (`python -m benchmarks.speed.delay`). *Far* is the rehearsal of 8B on
eight sites. tests/benchmarks/test_conditions.py checks both. Change them only if real processes have become faster.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from atoll.protocol.messages import Delay
from atoll.protocol.reasons import OutcomeKind, ReasonCode
from atoll.storage.tape.records import OutcomeLine, Record, ReportLine, SlotLine
from atoll.tensors.bits import PLAIN, wire_bytes
from atoll.tensors.layout import Layout
from simulator.specs import MS, LearnerSpec, S

DEVICE_COPY_NS = 10 * MS
"""A copy between a GPU and its host. It only matters that it ends after its step boundary, and before the next."""


def model_bytes(layout: Layout, bits: int) -> int:
    """Return the size of the whole model on the wire."""
    return sum(wire_bytes(fragment, "bf16", bits) for fragment in layout.fragments)


class Condition(NamedTuple):
    """The timing of a run. Transfers are given as the time for the whole model, so that they fit any model.

    A tiny model has too few tensors for `fragments`. Each of its fragments then takes as long as one of those would.
    """

    step_ns: int
    fragments: int
    latency_ns: int
    """One way between a site and the syncer."""
    link_ns: int
    """Time in which the link carries the model, in each direction; 0: no limit."""
    link_jitter: float
    site_network_ns: int
    """Time in which the model moves between a site's ranks and its agent, in bf16."""
    merge_ns: int
    """Time in which the syncer merges the whole model."""
    bits: int = PLAIN
    steps_ahead: int = 0
    """Steps by which a site's host runs ahead of its GPUs."""

    def _share_of(self, layout: Layout) -> float:
        """Return the share of the times that all fragments of this layout take together."""
        return min(1.0, len(layout.fragments) / self.fragments)

    def fragment_merge_ns(self, layout: Layout) -> int:
        return int(self._share_of(layout) * self.merge_ns / len(layout.fragments))

    def apply_to(self, spec: LearnerSpec, layout: Layout) -> LearnerSpec:
        """Return a site with this condition's link and copies. Its step stays as it is."""
        share = self._share_of(layout)
        link_bytes_per_s = model_bytes(layout, self.bits) / (share * self.link_ns) * S if self.link_ns else 0.0
        return replace(
            spec,
            latency_ns=self.latency_ns,
            up_bytes_per_s=link_bytes_per_s,
            down_bytes_per_s=link_bytes_per_s,
            link_jitter=self.link_jitter,
            copy_ns=DEVICE_COPY_NS,
            rank_bytes_per_s=model_bytes(layout, PLAIN) / (share * self.site_network_ns) * S,
            steps_ahead=self.steps_ahead,
        )


NEAR = Condition(
    step_ns=S, fragments=12, latency_ns=MS, link_ns=0, link_jitter=0.0, site_network_ns=100 * MS, merge_ns=100 * MS
)
FAR = Condition(
    step_ns=2 * S,
    fragments=12,
    latency_ns=50 * MS,
    link_ns=33 * S,  # 4.1 GB at 1 Gbit/s
    link_jitter=0.3,
    site_network_ns=5 * S,  # 16 GB at 25 Gbit/s
    merge_ns=22_500 * MS,  # on 96 cores
    bits=4,
)
CONDITIONS = {"near": NEAR, "far": FAR}


def mean_delay(tape: Sequence[Record]) -> Delay:
    """Return the mean delay of all sites in a real or simulated run of at least one round."""
    delays = [line.delay for line in tape if isinstance(line, ReportLine) and line.delay is not None]
    return Delay(*map(fmean, zip(*delays, strict=True)))


def delay_cells(tape: Sequence[Record]) -> dict[str, object]:
    """Return a table's row with the mean delay, its stages, and the share of missed slots."""
    mean = mean_delay(tape)
    stages = {stage.replace("_", " ").capitalize(): f"{steps:.1f}" for stage, steps in mean._asdict().items()}
    return {"Delay": f"{mean.steps:.1f}", **stages, "Missed": f"{missed_share(tape):.1%}"}


def missed_share(tape: Sequence[Record]) -> float:
    """Return the share of uploads that have missed their slot, except at the run's end."""
    merged = sum(len(line.merged) for line in tape if isinstance(line, SlotLine))
    misses = [line for line in tape if isinstance(line, OutcomeLine) and line.outcome == OutcomeKind.MISSED]
    missed = sum(line.reason.code is not ReasonCode.RUN_ENDING for line in misses)
    return missed / (missed + merged)
