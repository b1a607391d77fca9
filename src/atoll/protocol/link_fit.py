"""How many bits, and how long an interval, a link allows (R36).

Learners, the syncer and `atoll doctor` all use these functions. Fewer bits come first, because they cost far less loss
than a longer interval (benchmarks/trials.md).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from atoll.protocol.config import RunConfig
from atoll.protocol.messages import MILLION, LinkSpeed
from atoll.tensors.bits import PLAIN, wire_bytes
from atoll.tensors.layout import Layout

LOAD = 0.7
"""Share of the time for which transfers may keep a link busy. The rest absorbs jitter and missed slots."""
PLAIN_LOAD = 0.35
"""Load limit without quantization. It is lower because long transfers hurt quality, while 4-bit values do not."""
ROUND_TRIPS = 2.5
"""Round trips between two captures of a fragment: one to learn of the merge, one to download it, and a margin."""
BRIEF_NS = 10_000_000
"""A shorter transfer consists mostly of overhead, which fewer bits would not reduce."""
CODER_BYTES_PER_S = 300e6
"""On a faster link, one thread would take about as long to code as to send. Each shard's part has its own thread."""
MAJORITY = 0.4
"""Share of the fleet's throughput whose links the run adapts to. Below a half, so that two equal machines never tie."""


class LinkFit(NamedTuple):
    """The model's transfer sizes at each precision that the run allows."""

    fragments: int
    upload_bytes: dict[int, int]
    """Size of the whole model by bits, finest first."""
    update_bytes: dict[int, int]
    coders_bytes_per_s: float
    """Link speed above which transfers are not quantized."""

    @classmethod
    def of(cls, config: RunConfig, layout: Layout) -> LinkFit:
        def sizes(choices: Iterable[int]) -> dict[int, int]:
            return {bits: sum(wire_bytes(f, config.payload, bits) for f in layout.fragments) for bits in choices}

        coders = max(1.0, min(config.shards, layout.size / layout.serial_size))
        return cls(config.fragments, sizes(config.upload_bits), sizes(config.update_bits), coders * CODER_BYTES_PER_S)

    def down_to(self, bits: int) -> LinkFit:
        """Return these sizes without the precisions below `bits`, unless the run allows only those."""
        upload_bytes, update_bytes = (
            {b: size for b, size in each.items() if b >= bits} or each
            for each in (self.upload_bytes, self.update_bytes)
        )
        return self._replace(upload_bytes=upload_bytes, update_bytes=update_bytes)

    def upload_bits(self, link: LinkSpeed, round_ns: float) -> int:
        """Return the most bits with which the link can upload every fragment in a round, or else the fewest."""
        return self._finest(self.upload_bytes, link.up_bytes_per_s, link.up_ppm, round_ns)[0]

    def update_bits(self, link: LinkSpeed, round_ns: float) -> int:
        """Like `upload_bits`, for downloads."""
        return self._finest(self.update_bytes, link.down_bytes_per_s, link.down_ppm, round_ns)[0]

    def _finest(self, sizes_bytes: dict[int, int], bytes_per_s: int, ppm: int, round_ns: float) -> tuple[int, float]:
        """Return the bits, and the time in ns that the whole model then takes."""
        # A fragment must go up and come down within a round. With few fragments, that leaves less time for each way.
        available_ns = round_ns * min(1.0, self.fragments / 4)
        for bits, size_bytes in sizes_bytes.items():
            limit_ns = max(available_ns * (PLAIN_LOAD if bits == PLAIN else LOAD), self.fragments * BRIEF_NS)
            takes_ns = size_bytes * (1 if bits == PLAIN else ppm / MILLION) / bytes_per_s * 1e9 if bytes_per_s else 0.0
            if takes_ns <= limit_ns or bytes_per_s > self.coders_bytes_per_s:
                break
        return bits, takes_ns

    def shortest_round(self, link: LinkSpeed) -> tuple[float, str]:
        """Return the shortest round in ns in which the link takes part in every merge, and what limits it."""
        _, up_ns = self._finest(self.upload_bytes, link.up_bytes_per_s, link.up_ppm, 0)
        _, down_ns = self._finest(self.update_bytes, link.down_bytes_per_s, link.down_ppm, 0)
        up_ns, down_ns = (0.0 if each <= self.fragments * BRIEF_NS else each for each in (up_ns, down_ns))
        travel_ns = ROUND_TRIPS * link.round_trip_ns
        _, limit = max((up_ns, "uplink"), (down_ns, "downlink"), (travel_ns, "round trip"))
        return max(up_ns, down_ns, (up_ns + down_ns) / self.fragments + travel_ns) / LOAD, limit


def decisive(needs: list[tuple[float, float]], *, everyone: bool = False) -> int:
    """Return the index of the link that the run adapts to. Weaker ones take part less often.

    needs: (time that its link needs, throughput) of each learner. everyone: adapt to the weakest link.
    """
    order = sorted(range(len(needs)), key=needs.__getitem__)
    missing = MAJORITY * sum(throughput for _, throughput in needs)
    for index in () if everyone else order:
        missing -= needs[index][1]
        if missing <= 0:
            return index
    return order[-1]


def describe(link: LinkSpeed, limit: str) -> str:
    """Return a phrase such as "an uplink of 20 Mbit/s". limit: as from `shortest_round`."""
    if limit == "round trip":
        return f"a round trip of {link.round_trip_ns / 1e6:,.0f} ms"
    if limit == "uplink":
        return f"an uplink of {_mbit(link.up_bytes_per_s)}"
    return f"a downlink of {_mbit(link.down_bytes_per_s)}"


def _mbit(bytes_per_s: int) -> str:
    mbit = 8e-6 * bytes_per_s
    return f"{mbit:.2g} Mbit/s" if mbit < 10 else f"{mbit:,.0f} Mbit/s"
