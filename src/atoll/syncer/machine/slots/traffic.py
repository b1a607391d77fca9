"""Quantizes updates and lengthens the interval when the links or the syncer are too slow for the traffic (R36).

The finest quantization does not hurt the loss, so it applies at once. Coarser levels wait for a round, in which the
agents may speed up by opening more connections. Traffic rises again after two rounds with spare bandwidth. This wait
doubles whenever an increase is soon reverted.
"""

from collections.abc import Callable
from dataclasses import replace
from math import ceil

from atoll.policy.link_fit import LinkFit, decisive_link, describe
from atoll.protocol.messages import LinkSpeed
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.slots.band_width import BandWidth
from atoll.syncer.machine.slots.capacity import Capacity
from atoll.syncer.machine.slots.hysteresis import SPARE, Hysteresis
from atoll.syncer.machine.slots.progress import RunProgress
from atoll.syncer.machine.slots.slot import Slot
from atoll.tensors.bits import PLAIN, UPDATE_BITS_HARMLESS

PLAIN_SPARE = 3.0
"""Factor by which the links must be faster than necessary before updates are sent unquantized. It is high because that
gains little, and TCP may move large updates at a far lower rate than small ones."""
RUN_ROUNDS_MIN = 8
"""The interval never grows so long that the run has fewer rounds."""


class TrafficControl:
    """Keeps `Context.traffic` up to date, and records each change with its reason."""

    def __init__(self, ctx: Context, roster: Roster, progress: RunProgress) -> None:
        config = ctx.config
        self._config = config
        self._ctx = ctx
        self._roster = roster
        self._progress = progress
        self._fit = LinkFit.of(config, ctx.layout)
        self._fine_fit = self._fit.down_to(UPDATE_BITS_HARMLESS)
        self._stretch = Hysteresis(config.fragments)
        self._fewer_bits = Hysteresis(config.fragments)
        self.bands = BandWidth(ctx)
        self._capacity = Capacity(ctx, self.bands)

    def record_commit(self, slot: Slot) -> None:
        """Record the measurements of a merge whose line is stored now."""
        assert slot.merge is not None
        self.bands.record_commit(slot)
        self._capacity.record_merge(slot.merge)

    def review(self, slot: int, step_ns: float) -> None:
        """Decide the stretch, bits and bands from `slot` on, given the duration of one step of the run."""
        ready = self._roster.ready()
        before = self._ctx.traffic
        round_ns = self._config.interval * max(1.0, step_ns)
        run_steps = self._progress.total_steps()
        stretch, stretch_cause = self._next_stretch(slot, ready, round_ns, run_steps)
        bits, bits_cause = self._next_bits(ready, stretch * round_ns)
        line = replace(before, bits=bits, stretch=stretch, band_rows=self.bands.next_rows(slot, stretch * round_ns))
        if line != before:
            line = replace(line, now_ns=self._ctx.now_ns, slot=slot, stretch_reason=stretch_cause)
            self._ctx.traffic = replace(line, bits_reason=bits_cause if bits < self._config.update_bits[0] else "")
            self._ctx.write(self._ctx.traffic)
        if slot > self._config.fragments:  # The interval needs a round to settle.
            self._capacity.review(round_ns)

    def _next_stretch(self, slot: int, ready: list[Member], round_ns: float, run_steps: float) -> tuple[int, str]:
        """Return the factor by which to lengthen the interval, and the reason for it as a text for the tape."""
        config = self._config
        current = self._ctx.traffic.stretch
        run_rounds = run_steps / config.interval
        stretch_max = max(config.usual_stretch, int(min(config.stretch_max, run_rounds / RUN_ROUNDS_MIN)))
        shortest_ns, cause = self._shortest_round(ready, config.usual_stretch * round_ns)

        def stretch_for(duration_ns: float) -> int:
            return min(max(1, ceil(duration_ns / round_ns)), stretch_max)

        needed = stretch_for(shortest_ns)
        ample = stretch_for(SPARE * shortest_ns)
        # A run may begin with a shorter interval than usual. If that fails in the first round, it goes straight to the
        # usual one, because the first measurements are too optimistic, and each failed attempt loses merges.
        at_once = slot <= config.fragments and current < min(needed, config.usual_stretch)
        if at_once:
            needed = config.usual_stretch
        stretch = self._stretch.next(current, needed, ample, at_once=at_once)
        return stretch, cause if stretch > 1 else ""

    def _shortest_round(self, ready: list[Member], usual_ns: float) -> tuple[float, str]:
        """Return the shortest round that the links and the syncer allow, and what limits it.

        If the run tries rounds shorter than `usual_ns`, every link must carry them without lossy quantization.
        """
        member = self._decisive(ready, lambda link: self._fit.shortest_round(link)[0])
        link_ns, limit = self._fit.shortest_round(member.link)
        merging_ns = self.bands.shortest_round_ns()
        needs = [(link_ns, _cause(member, limit))]
        needs += [(merging_ns, self.bands.describe_shortest_round())]
        if self._config.usual_stretch > 1:
            weakest = max(ready, key=lambda member: self._fine_fit.shortest_round(member.link))
            link_ns, limit = self._fine_fit.shortest_round(weakest.link)
            needs += [(min(link_ns, usual_ns - 1), _cause(weakest, limit))]
        return max(needs, key=lambda need: need[0])

    def _next_bits(self, ready: list[Member], round_ns: float) -> tuple[int, str]:
        """Return the bits per parameter of updates, and a description of the link that limits them.

        Any slow or remote link can lower the bits to UPDATE_BITS_HARMLESS, which does not hurt the loss. Only the
        link that `_decisive` chooses can lower them further.
        """
        deciding = self._decisive(ready, _download_s)
        weakest = max(ready, key=lambda member: _download_s(member.link))
        farthest = max(ready, key=lambda member: (member.link.is_remote, member.link.round_trip_ns))
        bits_max = self._fit.bits_max(farthest.link, round_ns)

        def bits_for(round_ns: float) -> int:
            for_weakest = max(self._fit.update_bits(weakest.link, round_ns), UPDATE_BITS_HARMLESS)
            return min(self._fit.update_bits(deciding.link, round_ns), for_weakest, bits_max)

        ample_unless_plain = max(bits_for(round_ns / PLAIN_SPARE), UPDATE_BITS_HARMLESS)
        ample = min(bits_for(round_ns / SPARE), ample_unless_plain)
        current = self._ctx.traffic.bits
        needed = bits_for(round_ns)
        if current == PLAIN:  # The first step is taken at once, so it must be a harmless one.
            needed = max(needed, UPDATE_BITS_HARMLESS)
        # The bits are negated, because fewer of them mean less traffic.
        bits = -self._fewer_bits.next(-current, -needed, -ample, at_once=current == PLAIN)
        if bits == bits_max:
            return bits, f"to save traffic to {farthest.session.name}"
        return bits, _cause(deciding if bits < UPDATE_BITS_HARMLESS else weakest, "downlink")

    def _decisive(self, ready: list[Member], need: Callable[[LinkSpeed], float]) -> Member:
        """Return the learner whose link sets the traffic. With private data, that is the slowest link of all."""
        needs = [(need(member.link), member.tokens_per_ns) for member in ready]
        return ready[decisive_link(needs, everyone=self._ctx.fleet.private)]


def _download_s(link: LinkSpeed) -> float:
    """Return a link's relative time for downloading updates, by which links are ranked; 0 if it is unmeasured."""
    return link.down_ppm / link.down_bytes_per_s if link.down_bytes_per_s else 0.0


def _cause(member: Member, limit: str) -> str:
    return f"{member.session.name} has {describe(member.link, limit)}"
