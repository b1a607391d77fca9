"""What a learner knows about its link, and the bits that it therefore uploads (R36)."""

from __future__ import annotations

from collections import deque
from statistics import median_low

from atoll.common.limits import COUNT_MAX
from atoll.protocol.link_fit import LinkFit
from atoll.protocol.messages import LinkSpeed

SAMPLES = 5
"""Number of transfers whose median counts. It ignores a single stall, and follows a real change after three."""
ASYMMETRY = 8
"""Until the first upload, the uplink is assumed to be this many times slower than the downlink, as on a home line."""


class Rate:
    """The recent rate of one direction."""

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=SAMPLES)
        self.bytes_per_s = 0
        """0 while unknown."""

    def add(self, bytes_per_s: float) -> None:
        """Record the rate of a transfer; 0 is ignored."""
        if bytes_per_s:
            self._samples.append(max(1, int(min(bytes_per_s, COUNT_MAX))))
            self.bytes_per_s = median_low(self._samples)


class Link:
    """The link of one session."""

    def __init__(self, fit: LinkFit) -> None:
        self._fit = fit
        self.up, self.down = Rate(), Rate()
        self.bits = max(fit.upload_bytes)
        """Bits per parameter of the next contribution."""

    def choose_bits(self, round_ns: float) -> None:
        bytes_per_s = self.up.bytes_per_s or self.down.bytes_per_s // ASYMMETRY
        self.bits = self._fit.upload_bits(LinkSpeed(bytes_per_s), round_ns)

    def speed(self, round_trip_ns: int) -> LinkSpeed:
        return LinkSpeed(self.up.bytes_per_s, self.down.bytes_per_s, round_trip_ns)
