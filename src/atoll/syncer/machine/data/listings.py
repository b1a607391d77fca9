"""The sources that each session has listed. A restarted syncer asks for them again."""

from dataclasses import dataclass, field
from typing import NamedTuple

from atoll.protocol.data_messages import DataSet
from atoll.protocol.messages import SessionId
from atoll.syncer.machine.data.file_offers import OwnFiles
from atoll.syncer.machine.learners.members import Member, Roster


class DataRefusal(NamedTuple):
    """Why a learner gets no lease."""

    text: str
    awaits_owner: bool = False
    """Whether the owner may yet make its data the run's."""


@dataclass(slots=True)
class Listing:
    """The shared data of one session."""

    sources: dict[int, OwnFiles] = field(default_factory=dict)
    """Its present sources, by the learner's own keys."""
    numbers: set[int] = field(default_factory=set)
    """Numbers of all sources that it has listed to this syncer."""
    samples: int | None = None
    """Samples that it had read at its newest request; None before its first request to this syncer."""
    has_refused_samples: bool = False
    """Whether it has read samples during an exclusion that are not free again yet."""
    unleased_samples: int = 0
    """Samples that it had read without a lease at its newest request."""
    refusal: DataRefusal | None = None
    """Why it must stop at its next request, because of what another session has reported."""

    @property
    def dataset(self) -> DataSet | None:
        """The data set that it reads; None if it reads only files."""
        return next((own.source.dataset for own in self.sources.values() if own.source.dataset is not None), None)


class Listings:
    """The listing of each session that has not ended."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._listings: dict[SessionId, Listing] = {}

    def of(self, member: Member) -> Listing:
        if member.session not in self._listings:
            current = {other.session for other in self._roster}
            self._listings = {session: listing for session, listing in self._listings.items() if session in current}
            self._listings[member.session] = Listing()
        return self._listings[member.session]
