"""A row of the table, and its text."""

from typing import NamedTuple


class Row(NamedTuple):
    """What Atoll needs for one job, and what its peer or the hardware needs. Less is better."""

    job: str
    unit: str
    atoll: float
    peer_name: str
    peer: float
    interval: tuple[float, float] | None = None
    """The interval of the median ratio (`median_interval`), if it was measured in pairs."""

    @property
    def excess_percent(self) -> float:
        return 100 * (self.atoll / self.peer - 1)

    def cells(self) -> dict[str, object]:
        ratio = self.atoll / self.peer
        ratio_text = number(ratio)
        if self.interval is not None:
            low, high = self.interval
            ratio_text = f"{ratio:.3f} ({low:.3f} to {high:.3f})"
        return {
            "Job": self.job,
            "Takes": f"{number(self.atoll)} {self.unit}",
            "Compared with": self.peer_name,
            "Which takes": f"{number(self.peer)} {self.unit}",
            "Ratio": ratio_text,
        }


def number(value: float) -> str:
    """Return about three significant digits, without an exponent."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"
