"""Commits version 0, which comes from a file or from one learner.

The learner that is asked, the *seeder*, must move bytes within the liveness timeout, or the time to copy its model.
This limit doubles after each failed attempt, or two slow learners that are asked in turn could keep each other from
finishing.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.protocol.messages import SeedProgress, SeedRequest, SessionId, Version
from atoll.storage.tape.records import SEEDING, FragmentVersion
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import DropValues, ExpectValues, ValuesArrived
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.lifecycle.checkpoints import Checkpoints
from atoll.syncer.machine.model.shards import Shards

STALLS_MAX = 10
"""The seeder's timeout stops doubling after this many stalls."""
PROGRESS_NS = 1_000_000_000
COPY_NS_PER_VALUE = 100
"""Ample time to copy a model that is still being read from a slow disk: 13 minutes for 8B parameters."""


class Seeding:
    """Chooses the source of version 0 and tracks its progress.

    `expel` evicts a learner that uploads unusable values.
    """

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        checkpoints: Checkpoints,
        expel: Callable[[Member, str], None],
        shards: Shards,
    ) -> None:
        self._ctx = ctx
        self._roster = roster
        self._checkpoints = checkpoints
        self._expel = expel
        self._shards = shards
        self.from_file = False
        self._seeder: SessionId | None = None
        self._turn: int | None = None
        """Number of the current request for version 0; None without one."""
        self._parts: list[dict[int, str]] = []
        """Hashes of the parts that have arrived, by fragment and shard."""
        self._arrived: dict[int, FragmentVersion] = {}
        self._moved_ns = self._progress_ns = 0
        self._stalls = 0

    @property
    def _complete(self) -> bool:
        return len(self._arrived) == self._ctx.config.fragments

    def advance(self) -> None:
        """Ask for version 0, ask another learner if the first left or stalled, or save what has arrived."""
        if self._shards.away or self._ctx.commits:
            return
        if self._complete:
            source = "file" if self._seeder is None else self._seeder.name
            self._checkpoints.seed(source, tuple(each for _, each in sorted(self._arrived.items())))
        elif not self.from_file:
            self._follow_seeder()
        elif self._turn is None:
            self._expect()

    def _follow_seeder(self) -> None:
        current = self._roster.by_session(self._seeder) if self._seeder is not None else None
        present = self._roster.present()
        if current is None or not current.present:
            self._ask(present)
        elif self._ctx.now_ns >= self._deadline_ns:
            self._stalled(current, [member for member in present if member is not current])

    def _stalled(self, current: Member, others: list[Member]) -> None:
        """Ask the next learner in turn, because the current one is connected but sends nothing."""
        name, silent_s = current.session.name, self._patience_ns / 1e9
        text = f"first parameters are expected from learner {name}, which sent nothing for {silent_s:.0f} s"
        self._moved_ns = self._ctx.now_ns
        self._stalls += 1
        if not others:
            self._ctx.notice(f"{text}; no other learner is connected", SEEDING)
            return
        later = [member for member in others if member.session > current.session]
        chosen = (later or others)[0]
        self._ctx.notice(f"{text}; asking {chosen.session.name} instead", SEEDING)
        self._ask([chosen])

    def _ask(self, candidates: list[Member]) -> None:
        """Ask the first candidate, and discard what another one had uploaded."""
        self.drop()
        for member in candidates[:1]:
            self._seeder, self._moved_ns = member.session, self._ctx.now_ns
            self._expect()
            self.resend_request(member)

    def drop(self) -> None:
        """Discard what has arrived of version 0."""
        for fragment in range(self._ctx.config.fragments) if self._turn is not None else ():
            self._ctx.act(DropValues(fragment))
        self._seeder = self._turn = None
        self._arrived.clear()

    def _expect(self) -> None:
        self._turn, self._parts = self._ctx.next_turn(), [{} for _ in range(self._ctx.config.fragments)]
        for fragment in range(self._ctx.config.fragments):
            self._ctx.act(ExpectValues(fragment, self._seeder, self._turn))

    def resend_request(self, member: Member) -> None:
        """Repeat the request to the seeder after it reconnected."""
        if self._seeder == member.session and self._turn is not None:
            self._ctx.send(member.stream, SeedRequest(self._turn))

    def moved(self, session: SessionId) -> None:
        """Record that bytes arrived from this session, and send the progress to the waiting learners."""
        if session != self._seeder:
            return
        self._moved_ns = self._ctx.now_ns
        if self._moved_ns >= self._progress_ns + PROGRESS_NS:
            self._progress_ns = self._moved_ns
            for member in self._roster.present():
                self._ctx.send(member.stream, SeedProgress(session.name, len(self._arrived)))

    def reassure(self, member: Member, *, has_model: bool) -> None:
        """Keep a joining learner from timing out while the model is copied, saved or loaded, which moves no bytes."""
        in_time = self._ctx.now_ns < member.granted_ns + self._ctx.config.hang_timeout_ns
        if not has_model and not member.adopted and in_time:
            self._ctx.send(member.stream, SeedProgress(member.session.name, 0, preparing=True))

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend the seeder's time after the syncer was suspended."""
        self._moved_ns += gap_ns

    def arrived(self, event: ValuesArrived, shard: int = 0) -> None:
        """Record that a shard has its whole part of a fragment of version 0."""
        if event.turn != self._turn:
            return
        if not event.sound:
            member = self._roster.by_session(self._seeder) if self._seeder is not None else None
            if member is not None:
                self._expel(member, "its first parameters are not finite or arrived damaged")
            return
        self._moved_ns, self._parts[event.fragment][shard] = self._ctx.now_ns, event.update_hash
        if (whole := self._shards.whole_hash(event.fragment, self._parts[event.fragment])) is not None:
            self._arrived[event.fragment] = FragmentVersion(Version(self._roster.term, 0), 0, whole)

    def committed(self) -> bool:
        """End the seeding. Return whether the shards still hold version 0."""
        held, self._seeder, self._turn = self._complete, None, None
        return held

    @property
    def _patience_ns(self) -> int:
        copy_ns = COPY_NS_PER_VALUE * sum(self._ctx.layout.fragment_sizes)
        return max(self._ctx.config.liveness_timeout_ns, copy_ns) << min(self._stalls, STALLS_MAX)

    @property
    def _deadline_ns(self) -> int:
        return self._moved_ns + self._patience_ns

    def next_deadline_ns(self) -> int | None:
        """Return when the seeder's time ends."""
        return self._deadline_ns if self._seeder is not None and not self._complete else None
