"""Estimates the speed of a learner's link, and chooses the bits per parameter of its uploads to fit it (R36)."""

from __future__ import annotations

from collections import deque
from statistics import fmean, median_low

from atoll.common.limits import COUNT_MAX
from atoll.protocol.link_fit import LinkFit
from atoll.protocol.messages import MILLION, LinkSpeed

SAMPLES = 5
"""Number of transfers in the median. The median ignores a single stall, and follows a real change after three."""
UNMEASURED_BITS = 2
"""Bits before the first transfer. Too few bits cost little, but too many cost whole merges."""
ASYMMETRY = 8
"""Until the first upload, the uplink is assumed to be this many times slower than the downlink, as on a home line."""


class Direction:
    """The recent transfers in one direction."""

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=SAMPLES)
        self.bytes_per_s = 0
        """0 while unknown."""
        self._shares: dict[int, float] = {}
        self.ppm = MILLION
        """Mean size of quantized payloads, in millionths of the usual size."""

    def coded(self, fragment: int, share: float) -> None:
        """Record the size of a quantized payload, as a share of the usual size."""
        self._shares[fragment] = min(1.0, share)
        self.ppm = int(MILLION * fmean(self._shares.values()))

    def share(self, fragment: int) -> float:
        return self._shares.get(fragment, 1.0)

    def add(self, fragment: int, bytes_per_s: float) -> None:
        """Record a transfer's rate, unless its payload is so small that the rate would only measure overhead."""
        if bytes_per_s and self.share(fragment) >= self.ppm / MILLION / 2:
            self._samples.append(max(1, int(min(bytes_per_s, COUNT_MAX))))
            self.bytes_per_s = median_low(self._samples)


class LinkEstimate:
    """The link of one session."""

    def __init__(self, fit: LinkFit) -> None:
        self._fit = fit
        self.up = Direction()
        self.down = Direction()
        self.bits = max(fit.upload_bytes)
        """Bits per parameter of the next contribution."""

    def choose_bits(self, round_ns: float) -> None:
        bytes_per_s = self.up.bytes_per_s or self.down.bytes_per_s // ASYMMETRY
        if not bytes_per_s and UNMEASURED_BITS in self._fit.upload_bytes:
            self.bits = UNMEASURED_BITS
        else:
            self.bits = self._fit.upload_bits(LinkSpeed(bytes_per_s, up_ppm=self.up.ppm), round_ns)

    def speed(self, round_trip_ns: int) -> LinkSpeed:
        """Return the link. The learner that uploaded version 0 has downloaded nothing, and assumes equal directions."""
        up = self.up
        down = self.down if self.down.bytes_per_s else self.up
        return LinkSpeed(up.bytes_per_s, down.bytes_per_s, round_trip_ns, up.ppm, down.ppm)
