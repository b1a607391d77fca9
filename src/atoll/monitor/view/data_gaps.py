"""Counts the slots in which the model has learned nothing from data that only one site has."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.monitor.view.sessions import SessionView
from atoll.protocol.messages import SessionId
from atoll.protocol.sites import OWNER, site_of_name

UNMERGED_ROUNDS = 3
"""Rounds without a merge after which a learner no longer takes part."""


class LastMerge(NamedTuple):
    slot: int
    session: SessionId


@dataclass(slots=True)
class DataGaps:
    """The gaps that have ended. One that lasts is an absence."""

    missed_slots: Counter[str] = field(default_factory=Counter)
    """By site, or by learner if it has no ticket of its own."""
    first_slot: int | None = None
    _last_merges: dict[str, LastMerge] = field(default_factory=dict)

    def add_merge(
        self, merge: LastMerge, sessions: Mapping[SessionId, SessionView], fragments: int, *, is_private: bool
    ) -> None:
        """Record a merged contribution, which may end a gap."""
        if self.first_slot is None:
            self.first_slot = merge.slot
        owner = _owner_of(merge.session.name)
        previous = self._last_merges.get(owner)
        self._last_merges[owner] = merge
        gap_slots = merge.slot - (self.first_slot if previous is None else previous.slot)
        if gap_slots <= UNMERGED_ROUNDS * fragments:
            return
        if is_private or (previous is not None and _has_own_source(sessions, previous, merge)):
            self.missed_slots[owner] += gap_slots


def _owner_of(name: str) -> str:
    """Return who holds a learner's data. Only a site's own ticket shows that two learners have the same."""
    site = site_of_name(name)
    return name if site == OWNER else f"site {site}"


def _has_own_source(sessions: Mapping[SessionId, SessionView], before: LastMerge, after: LastMerge) -> bool:
    """Return whether a learner has read a source before and after a gap that no other learner has read during it."""
    if before.session not in sessions:
        return False
    sources = sessions[before.session].sources & sessions[after.session].sources
    for key, other in sessions.items():
        if key not in (before.session, after.session) and other.outcomes.last_merged_slot > before.slot:
            sources -= other.sources
    return bool(sources)
