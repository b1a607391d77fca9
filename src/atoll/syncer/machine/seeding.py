"""Commits version 0, which comes from a file or from one learner.

A run whose files are lost uses the same path (R12): a learner that has trained in it uploads its values.

The learner that is asked, the *seeder*, must move bytes within the liveness timeout. This limit doubles after each
failed attempt: copying a large model may take longer, and without the increase two learners that are asked in turn
could keep each other from finishing.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.protocol.messages import SeedProgress, SeedRequest, SessionId
from atoll.protocol.notice_rules import is_power_of_two
from atoll.storage.records import SEEDING, SeedLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.events import Commit, DiskFailed, DropSeed, ExpectSeed, SeedArrived, SeedStaged, StageSeed
from atoll.syncer.machine.fragments import CommittedFragments, staged_name
from atoll.syncer.machine.members import Member, Roster
from atoll.syncer.machine.shards import Shards, seeded

STALLS_MAX = 10
"""The seeder's time stops growing after this many stalls."""
PROGRESS_NS = 1_000_000_000
SEED_RETRY_NS = 2_000_000_000


class Seeding:
    """Chooses the source of version 0 and tracks its progress.

    `expel` evicts a learner that uploads unusable values.
    """

    def __init__(
        self,
        ctx: Context,
        roster: Roster,
        fragments: CommittedFragments,
        expel: Callable[[Member, str], None],
        shards: Shards,
    ) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fragments = fragments
        self._expel = expel
        self._shards = shards
        self.done = False
        self.recovering = False
        """Whether the run had values whose files are lost."""
        self._since_ns = 0
        self.from_file = False
        self._seeder: SessionId | None = None
        self._turn = 0
        """Number of the current request for version 0."""
        self._arrived: set[tuple[int, int]] = set()
        """The (fragment, shard) pairs that have arrived."""
        self._committing = False
        self._answers: dict[int, SeedStaged] = {}
        self._staged: SeedStaged | None = None
        self._retry_ns: int | None = None
        """When its tape line is written again; None while no write has failed."""
        self._failures = 0
        self._moved_ns = self._progress_ns = 0
        self._stalls = 0

    @property
    def _open(self) -> bool:
        return not (self.done or self.from_file or self._committing)

    def advance(self) -> None:
        """Ask a learner for version 0, or another one if the first left or stalled."""
        if self._retry_ns is not None and self._ctx.now_ns >= self._retry_ns:
            self._commit()
        if not self._open or self._shards.away:
            return
        current = self._roster.by_session(self._seeder) if self._seeder is not None else None
        present = [
            member for member in self._roster.present() if member.adopted or member.trained or not self.recovering
        ]
        if current is None or not current.present:
            self._ask(present)
        elif self._ctx.now_ns >= self._deadline_ns:
            self._stalled(current, [member for member in present if member is not current])

    def _stalled(self, current: Member, others: list[Member]) -> None:
        """Ask the next learner in turn, because the current one is connected but sends nothing."""
        what = "the model's values" if self.recovering else "first parameters"
        name, silent_s = current.session.name, self._patience_ns / 1e9
        text = f"{what} are expected from learner {name}, which sent nothing for {silent_s:.0f} s"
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
        if self._seeder is not None:
            self._drop()
        for member in candidates[:1]:
            self._seeder = member.session
            self._moved_ns = self._ctx.now_ns
            self._expect()
            self._ctx.send(member.stream, SeedRequest(self._turn))

    def _drop(self) -> None:
        self._seeder = None
        self._turn += 1
        self._arrived.clear()
        self._answers.clear()
        self._ctx.act(DropSeed())

    def shard_lost(self) -> None:
        """Discard version 0 unless all of it is staged. It is requested again when the shard is back."""
        if not self.done and self._staged is None:
            self._committing = False
            self._drop()

    def shards_back(self) -> None:
        """Read the file again now that all shards are online. A learner is asked by `advance`."""
        if self.from_file and self._staged is None:
            self._expect()

    def mark_done(self) -> None:
        """Record that version 0 was committed before the syncer's restart."""
        self.done = True

    def begin_recovery(self) -> None:
        """Ask learners for the model, whose files are lost. Any learner that has trained in the run holds it."""
        self.recovering, self._since_ns = True, self._ctx.now_ns
        self._ctx.notice(
            "the files of the model are lost; the syncer requests the values from a learner that has trained in this "
            "run, and merging waits for them"
        )

    def begin(self, *, from_file: bool) -> None:
        """Begin once the run's layout is known. With a file, no learner is asked."""
        self.from_file = from_file
        if from_file:
            self._expect()

    def _expect(self) -> None:
        versions = self._fragments.versions()
        files = tuple(staged_name(index, version) for index, version in enumerate(versions))
        self._ctx.act(ExpectSeed(self._seeder, versions[0], files, self._turn))

    def resend_request(self, member: Member) -> None:
        """Repeat the request to the seeder after it reconnected."""
        if self._seeder == member.session:
            self._ctx.send(member.stream, SeedRequest(self._turn))

    def moved(self, session: SessionId) -> None:
        """Record that bytes of this session arrived, and let the waiting learners know."""
        if session != self._seeder or self.done:
            return
        self._moved_ns = self._ctx.now_ns
        if self._moved_ns >= self._progress_ns + PROGRESS_NS:
            self._progress_ns = self._moved_ns
            for member in self._roster.present():
                self._ctx.send(member.stream, SeedProgress(session.name, len(self._arrived) // self._shards.count))

    def clock_jumped(self, gap_ns: int) -> None:
        """Extend the seeder's time after the syncer was suspended."""
        self._moved_ns += gap_ns

    def arrived(self, event: SeedArrived, shard: int = 0) -> None:
        """Record that a shard has its whole part of a fragment of version 0."""
        if self.done or self._committing or event.session != self._seeder or event.turn != self._turn:
            return
        if not (event.hash_ok and event.finite):
            member = self._roster.by_session(event.session) if event.session is not None else None
            if member is not None:
                self._expel(member, "its first parameters are not finite or arrived damaged")
            return
        self._arrived.add((event.fragment, shard))
        self._moved_ns = self._ctx.now_ns
        if len(self._arrived) == self._ctx.config.fragments * self._shards.count:
            self._committing = True
            self._ctx.act(StageSeed())

    def staged(self, event: SeedStaged, shard: int = 0) -> None:
        """Record that a shard has staged version 0. Once all have, the tape line that names the files commits it."""
        if event.turn != self._turn:
            return
        self._answers[shard] = event
        if len(self._answers) == self._shards.count:
            self._staged = seeded(self._answers, self._shards.join)
            self._commit()

    def _commit(self) -> None:
        source = self._seeder.name if self._seeder is not None else "file"
        event, version = self._staged, self._fragments[0].version
        assert event is not None
        self._retry_ns = None
        self._ctx.act(Commit(0, SeedLine(self._ctx.now_ns, source, version, event.staged, event.update_hashes)))

    def disk_failed(self, event: DiskFailed) -> None:
        """Schedule a retry of the tape line. Notify about the first failure and each doubling of their number."""
        self._retry_ns = self._ctx.now_ns + SEED_RETRY_NS
        self._failures += 1
        if is_power_of_two(self._failures):
            self._ctx.notice(f"version 0 could not be written ({event.reason}); learners wait while the syncer retries")

    def committed(self) -> int:
        """Publish version 0 to all learners. Return how long (ns) a run that had begun has waited for it."""
        event = self._staged
        assert event is not None
        gap_ns = self._ctx.now_ns - self._since_ns if self.recovering else 0
        self.done, self.recovering = True, False
        self._committing = False
        for index, fragment in enumerate(self._fragments):
            fragment.update_hash, fragment.update_bytes = event.update_hashes[index], event.update_bytes[index]
            fragment.staged = event.staged[index]
            self._fragments.publish(index)
        for member in self._roster.present():
            self._fragments.send_all(member)
        return gap_ns

    @property
    def _patience_ns(self) -> int:
        return self._ctx.config.liveness_timeout_ns << min(self._stalls, STALLS_MAX)

    @property
    def _deadline_ns(self) -> int:
        return self._moved_ns + self._patience_ns

    def next_deadline_ns(self) -> int | None:
        """Return when the seeder's time ends or the disk is tried again."""
        if self._retry_ns is not None:
            return self._retry_ns
        return self._deadline_ns if self._open and self._seeder is not None else None
