"""Compares a learner's link with what the run needs, and recommends settings for a slow one."""

from __future__ import annotations

from atoll.protocol.config import RunConfig, sent_bytes
from atoll.tensors.layout import Layout

ENOUGH = 0.9
"""Share of the needed rate at which a learner still takes part in nearly all merges."""
MB = 1e6


def needed_bytes_per_s(config: RunConfig, layout: Layout, slot_interval_ns: int) -> float:
    """Return the mean upload rate of a learner that takes part in every merge."""
    round_s = len(layout.fragments) * slot_interval_ns / 1e9
    return sum(sent_bytes(fragment, config) for fragment in layout.fragments) / round_s


def slow_link(bytes_per_s: float, config: RunConfig, layout: Layout, slot_interval_ns: int) -> str | None:
    """Return a warning with settings that help, or None if the link is fast enough."""
    needed = needed_bytes_per_s(config, layout, slot_interval_ns)
    share = bytes_per_s / needed
    if share >= ENOUGH:
        return None
    return (
        f"this learner uploads only {_rate(bytes_per_s)} MB/s, but the run needs {_rate(needed)} MB/s, so only about "
        f"{share:.0%} of the merges can include it; {link_remedy(config)}"
    )


def link_remedy(config: RunConfig) -> str:
    """Return the remedy for a slow uplink. A longer interval would also affect the learners with fast links."""
    if (config.codec, config.apply, config.payload) == ("none", "rebase", "bf16"):
        return "start the next run with `--codec int4`, which makes uploads a quarter as large"
    return "it needs a faster link to take part more often"


def _rate(bytes_per_s: float) -> str:
    return f"{bytes_per_s / MB:.2g}" if bytes_per_s < 10 * MB else f"{bytes_per_s / MB:.0f}"
