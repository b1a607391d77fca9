"""How many bits, and how long an interval, a link allows (R36).

Learners, the syncer and `atoll doctor` all use these functions. Fewer bits come first, because they cost far less loss
than a longer interval (docs/internals/design-decisions.md).
"""

from enum import StrEnum
from typing import NamedTuple

from atoll.protocol.config import RunConfig
from atoll.protocol.messages import MILLION, LinkSpeed
from atoll.tensors.bits import PLAIN, UPDATE_BITS_HARMLESS, wire_bytes
from atoll.tensors.layout import Layout

LOAD = 0.7
"""Share of the time for which transfers may keep a link busy. The rest absorbs jitter and missed slots."""
INTERVAL_LOAD = 0.8
"""Load above which the interval grows. It is higher, because a longer interval costs more loss than fewer bits."""
PLAIN_LOAD = 0.35
"""Load limit without quantization. It is lower because long transfers hurt quality, while 4-bit values do not."""
ROUND_TRIPS = 2.5
"""Round trips between two captures of a fragment: one to learn of the merge, one to download it, and a margin."""
BRIEF_NS = 10_000_000
"""A shorter transfer consists mostly of overhead, which fewer bits would not reduce."""
CODER_BYTES_PER_S = 300e6
"""Speed at which one thread quantizes. On a faster link, quantizing would cost more time than it saves."""
REMOTE_NS = 5_000_000
"""A site with a round trip this long is in another region or at another provider, so its traffic is probably billed."""
MAJORITY = 0.4
"""The run adapts to the best-connected learners that together have this share of the fleet's throughput. It is below
one half, so that the better link of two equal machines always decides."""


class LinkLimit(StrEnum):
    """The property of a link that limits the pace of its rounds."""

    UPLINK = "uplink"
    DOWNLINK = "downlink"
    ROUND_TRIP = "round trip"


class LinkFit(NamedTuple):
    """The model's transfer sizes at each precision that the run allows."""

    fragments: int
    upload_bytes: dict[int, int]
    """Size of a round's uploads for each number of bits, finest first."""
    update_bytes: dict[int, int]
    """Size of a round's downloads for each number of bits, finest first."""
    coders_bytes_per_s: float
    """Link speed above which quantizing saves no time."""
    saves_traffic: bool = False
    """Whether remote sites are quantized even if their links do not need it."""

    @classmethod
    def of(cls, config: RunConfig, layout: Layout) -> LinkFit:
        def model_bytes(bits: int) -> int:
            return sum(wire_bytes(fragment, config.payload, bits) for fragment in layout.fragments)

        upload_bytes = {bits: model_bytes(bits) for bits in config.upload_bits}
        update_bytes = {bits: model_bytes(bits) for bits in config.update_bits}
        # One thread quantizes each shard's part of a fragment. Parts hold whole tensors, which limits the speedup.
        parallel_coders = max(1.0, min(config.shards, layout.size / layout.serial_size))
        saves_traffic = bool(config.saves_traffic) and len(config.upload_bits) > 1
        return cls(config.fragments, upload_bytes, update_bytes, parallel_coders * CODER_BYTES_PER_S, saves_traffic)

    def bits_max(self, link: LinkSpeed, round_ns: float) -> int:
        """Return the most bits that are worth their traffic on this link, in either direction."""
        if not self.saves_traffic or not link.is_remote:
            return PLAIN
        coding_ns = self.upload_bytes[PLAIN] / self.coders_bytes_per_s * 1e9
        is_coding_quick = coding_ns <= PLAIN_LOAD * round_ns  # Otherwise it would lengthen the interval.
        return UPDATE_BITS_HARMLESS if is_coding_quick else PLAIN

    def down_to(self, bits: int) -> LinkFit:
        """Return a copy without the precisions below `bits`. A direction that has no others keeps them all."""

        def without_coarser(sizes_bytes: dict[int, int]) -> dict[int, int]:
            kept = {choice: size for choice, size in sizes_bytes.items() if choice >= bits}
            return kept if kept else sizes_bytes

        return self._replace(
            upload_bytes=without_coarser(self.upload_bytes), update_bytes=without_coarser(self.update_bytes)
        )

    def upload_bits(self, link: LinkSpeed, round_ns: float) -> int:
        """Return the most bits with which the link can upload every fragment in a round, or else the fewest."""
        bits, _ = self._choose_bits(self.upload_bytes, link.up_bytes_per_s, link.up_ppm, round_ns)
        return min(bits, self.bits_max(link, round_ns))

    def update_bits(self, link: LinkSpeed, round_ns: float) -> int:
        """Return the most bits with which the link can download every fragment in a round, or else the fewest."""
        bits, _ = self._choose_bits(self.update_bytes, link.down_bytes_per_s, link.down_ppm, round_ns)
        return min(bits, self.bits_max(link, round_ns))

    def _choose_bits(
        self, sizes_bytes: dict[int, int], bytes_per_s: int, ppm: int, round_ns: float
    ) -> tuple[int, float]:
        """Return the most bits that fit into a round (or else the fewest), and the model's transfer time in ns.

        `ppm` is the measured size of quantized payloads, in millionths of their size in `sizes_bytes`.
        """
        # A fragment must go up and come down within a round. With few fragments, that leaves less time for each way.
        available_ns = round_ns * min(1.0, self.fragments / 4)
        is_faster_than_coders = bytes_per_s > self.coders_bytes_per_s
        for bits, size_bytes in sizes_bytes.items():
            load = PLAIN_LOAD if bits == PLAIN else LOAD
            limit_ns = max(available_ns * load, self.fragments * BRIEF_NS)
            sent_bytes = size_bytes if bits == PLAIN else size_bytes * (ppm / MILLION)
            transfer_ns = sent_bytes / bytes_per_s * 1e9 if bytes_per_s else 0.0
            if transfer_ns <= limit_ns or is_faster_than_coders:
                break
        return bits, transfer_ns

    def _shortest_transfer_ns(self, sizes_bytes: dict[int, int], bytes_per_s: int, ppm: int) -> float:
        """Return the whole model's transfer time at the fewest useful bits, or 0 if it is negligible."""
        _, transfer_ns = self._choose_bits(sizes_bytes, bytes_per_s, ppm, round_ns=0)
        return 0.0 if transfer_ns <= self.fragments * BRIEF_NS else transfer_ns

    def shortest_round(self, link: LinkSpeed) -> tuple[float, LinkLimit]:
        """Return the shortest round in ns in which the link takes part in every merge, and what limits it."""
        up_ns = self._shortest_transfer_ns(self.upload_bytes, link.up_bytes_per_s, link.up_ppm)
        down_ns = self._shortest_transfer_ns(self.update_bytes, link.down_bytes_per_s, link.down_ppm)
        latency_ns = ROUND_TRIPS * link.round_trip_ns
        _, limit = max((up_ns, LinkLimit.UPLINK), (down_ns, LinkLimit.DOWNLINK), (latency_ns, LinkLimit.ROUND_TRIP))
        fragment_cycle_ns = (up_ns + down_ns) / self.fragments + latency_ns
        return max(up_ns, down_ns, fragment_cycle_ns) / INTERVAL_LOAD, limit


def decisive_link(needs: list[tuple[float, float]], *, everyone: bool = False) -> int:
    """Return the index of the link that the run adapts to. Weaker links take part in fewer merges.

    Args:
        needs: For each learner, the time that its link needs and its training throughput.
        everyone: Whether to adapt to the weakest link, instead of the best ones that make up MAJORITY.
    """
    best_first = sorted(range(len(needs)), key=lambda index: needs[index])
    if not everyone:
        missing_throughput = MAJORITY * sum(throughput for _, throughput in needs)
        for index in best_first:
            _, throughput = needs[index]
            missing_throughput -= throughput
            if missing_throughput <= 0:
                return index
    return best_first[-1]


def describe(link: LinkSpeed, limit: str) -> str:
    """Return a phrase such as "an uplink of 20 Mbit/s". `limit` is the value of a `LinkLimit`."""
    if limit == LinkLimit.ROUND_TRIP:
        return f"a round trip of {link.round_trip_ns / 1e6:,.0f} ms"
    if limit == LinkLimit.UPLINK:
        return f"an uplink of {format_mbit(link.up_bytes_per_s)}"
    return f"a downlink of {format_mbit(link.down_bytes_per_s)}"


def format_mbit(bytes_per_s: float) -> str:
    """Return a rate such as "20 Mbit/s"."""
    mbit = 8e-6 * bytes_per_s
    return f"{mbit:.2g} Mbit/s" if mbit < 10 else f"{mbit:,.0f} Mbit/s"
