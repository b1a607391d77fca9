"""The committed version of every fragment, and the messages that announce it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from atoll.protocol.messages import Merged, SessionId, UpdateReady, Version
from atoll.storage.records import CommittedFragment, RunState, StagedFile
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.contributions import NormHistory
from atoll.syncer.machine.events import Publish
from atoll.syncer.machine.members import Member, Roster
from atoll.tensors.bits import PLAIN


def staged_name(fragment: int, version: Version) -> str:
    """Return the file name for this version of a fragment (R11, R13).

    Two files alternate, so that the committed one stays untouched while its successor is written. The term is part of
    the name, so that an old syncer that wakes up late overwrites nothing.
    """
    return f"{fragment:04d}-{version.term}{'ab'[version.n % 2]}.safetensors"


@dataclass(slots=True)
class FragmentState:
    """The committed state of a fragment."""

    version: Version
    slot: int = 0
    """The slot that made this version."""
    settled_slot: int = 0
    """The newest settled slot, including empty ones."""
    update_hash: str = ""
    update_bytes: int = 0
    coded_bytes: int = 0
    bits: int = PLAIN
    exact: bool = False
    """Whether the update is in fp32 (R22)."""
    staged: tuple[StagedFile, ...] = ()
    """The files that the tape line of this version names."""
    newest_merged: dict[SessionId, int] = field(default_factory=dict)
    history: NormHistory = field(default_factory=NormHistory)


class CommittedFragments:
    """All fragments of the model, by index."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._states = [FragmentState(Version(0, 0)) for _ in range(ctx.config.fragments)]

    def begin(self, term: int) -> None:
        """Set version 0 of this term."""
        for state in self._states:
            state.version = Version(term, 0)

    def restore(self, committed: Sequence[CommittedFragment], standing: RunState, reached: int) -> None:
        """Restore the fragments after a restart of the syncer. reached: the newest regular slot."""
        config, layout = self._ctx.config, self._ctx.layout
        for row, history, settled in zip(committed, standing.seen, standing.settled, strict=True):
            state = self._states[row.fragment]
            state.version, state.slot, state.exact, state.staged = row.version, row.slot, row.exact, row.staged
            state.update_hash, state.newest_merged = row.update_hash, dict(row.merged)
            payload = "fp32" if row.exact else config.payload
            state.update_bytes = layout.fragments[row.fragment].payload_bytes(payload)
            state.history = NormHistory(*history)
            state.settled_slot = max(settled, config.newest_slot_of(row.fragment, reached))

    def renew(self, term: int) -> None:
        """Set a version above all that learners may hold, after the committed files were lost (R12)."""
        version = Version(term, 1 + max(state.version.n for state in self._states))
        for state in self._states:
            state.version, state.staged, state.exact = version, (), False

    def __getitem__(self, index: int) -> FragmentState:
        return self._states[index]

    def __iter__(self) -> Iterator[FragmentState]:
        return iter(self._states)

    def versions(self) -> tuple[Version, ...]:
        """Return the newest committed version of every fragment."""
        return tuple(state.version for state in self._states)

    def next_version(self, index: int) -> Version:
        """Return the version that the next merge of a fragment will make."""
        return Version(self._roster.term, self._states[index].version.n + 1)

    def publish(self, index: int) -> None:
        """Let learners download the committed version (R11)."""
        state = self._states[index]
        merged = tuple(state.newest_merged.items())
        self._ctx.act(Publish(index, state.version, state.slot, merged, state.staged, state.exact))

    def newest_merged(self, session: SessionId) -> tuple[Merged, ...]:
        """Return the newest seq of this session that each fragment's current version contains."""
        return tuple(self._merged_of(session, state) for state in self._states)

    def _merged_of(self, session: SessionId, state: FragmentState) -> Merged:
        seq = state.newest_merged.get(session)
        return Merged() if seq is None else Merged(session.generation, seq)

    def send(self, member: Member, index: int) -> None:
        """Send the newest committed version of a fragment, with the newest merged seq of the receiver."""
        state = self._states[index]
        merged = self._merged_of(member.session, state)
        self._ctx.send(
            member.stream,
            UpdateReady(
                index,
                state.version,
                state.settled_slot,
                state.update_bytes,
                state.update_hash,
                merged,
                state.coded_bytes,
                state.exact,
                state.bits,
            ),
        )

    def send_all(self, member: Member) -> None:
        """Send every fragment's version to a member that may have missed them."""
        for index in range(len(self._states)):
            self.send(member, index)

    def send_everyone(self, index: int) -> None:
        """Send one fragment's version to all connected members."""
        for member in self._roster.reachable():
            self.send(member, index)
