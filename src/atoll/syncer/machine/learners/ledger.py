"""The syncer's token counts of one session, as far as the learner has reported.

The unit is one token's work on one fragment. Each has exactly one outcome, so that no work is lost silently (R8):

    computed = merged + overwritten + lost + pending          per fragment, always
    pending  = local + in flight                              a sum of the learner's two, never a remainder
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from atoll.protocol.messages import DATA_WEIGHT_MAX, DATA_WEIGHT_MIN, Counters


@dataclass(slots=True)
class SessionAccount:
    """Token counts of one session. `received` holds the newest cumulative counters, which never decrease."""

    received: Counters
    merged: list[int] = field(default_factory=list)
    excluded: bool = False
    counted_overwritten: int = 0
    """Overwritten tokens, summed over fragments, except those reported while the learner was excluded."""

    @classmethod
    def empty(cls, fragments: int) -> SessionAccount:
        zeros = (0,) * fragments
        return cls(Counters(overwritten=zeros, lost=zeros), [0] * fragments)

    def receive(self, counters: Counters, *, leaving: bool = False) -> str:
        """Accept newer counters and return "", or change nothing and return the fault.

        leaving: the learner is leaving and counts what it has in flight as lost, although some of that may be merged
        here.
        """
        old = self.received
        if not (counters.overwritten and counters.lost):
            zeros = (0,) * len(self.merged)
            counters = replace(counters, overwritten=counters.overwritten or zeros, lost=counters.lost or zeros)
        if len(counters.overwritten) != len(self.merged) or len(counters.lost) != len(self.merged):
            return "its cumulative counters do not have the fragments of this run"
        if counters.tokens < counters.steps or (counters.tokens and not counters.steps):
            return f"it reported {counters.tokens} tokens in {counters.steps} steps"
        if counters.data_weight and not DATA_WEIGHT_MIN <= counters.data_weight <= DATA_WEIGHT_MAX:
            return f"its data weight {counters.data_weight:g} is out of range"
        monotone = counters.steps >= old.steps and counters.tokens >= old.tokens
        monotone = monotone and all(map(int.__ge__, counters.overwritten, old.overwritten))
        monotone = monotone and all(map(int.__ge__, counters.lost, old.lost))
        monotone = monotone and all(map(int.__ge__, counters.rows, old.rows))
        if not monotone:
            return "its cumulative counters ran backwards"
        for fragment, (merged, overwritten, lost) in enumerate(
            zip(self.merged, counters.overwritten, counters.lost, strict=True)
        ):
            if (
                max(overwritten + lost, overwritten + merged, 0 if leaving else overwritten + lost + merged)
                > counters.tokens
            ):
                return (
                    f"it reported {counters.tokens} tokens for fragment {fragment}, but {overwritten} overwritten, "
                    f"{lost} lost and {merged} merged"
                )
        self.counted_overwritten += 0 if self.excluded else sum(counters.overwritten) - sum(old.overwritten)
        self.received = counters
        return ""

    def unsettled(self, fragment: int) -> int:
        """Return the tokens for a fragment that have no outcome yet. No contribution can contain more."""
        received = self.received
        return received.tokens - self.merged[fragment] - received.overwritten[fragment] - received.lost[fragment]

    def overwritten_at_end(self) -> tuple[int, ...]:
        """Return the overwritten tokens per fragment, without any that were merged after the learner claimed them."""
        pairs = zip(self.merged, self.received.overwritten, strict=True)
        return tuple(min(overwritten, self.received.tokens - merged) for merged, overwritten in pairs)

    def lost_at_end(self) -> tuple[int, ...]:
        """Return the tokens per fragment that the end of this session loses: computed - merged - overwritten.

        A learner that died may have overwritten more than it had reported; those tokens count as lost.
        """
        return tuple(
            self.received.tokens - merged - overwritten
            for merged, overwritten in zip(self.merged, self.overwritten_at_end(), strict=True)
        )
