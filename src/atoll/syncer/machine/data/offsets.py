"""Records how far learners have read, and frees the samples whose work was refused (R16, R42).

An excluded learner keeps its leases, because it may be readmitted before it has read them. Its offsets stay where they
were at the exclusion. A piece is freed from there once the learner has finished it, has left or is readmitted.
"""

from atoll.protocol.data_messages import DataRequest, Piece
from atoll.protocol.problems import Problem, ProblemKind
from atoll.storage.tape.records import ReadLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.listings import Listings
from atoll.syncer.machine.learners.members import Member, Roster

REFUSED_SAMPLES = "refused samples"
"""Key and subject of the problem that reports the repeats."""


class Offsets:
    """Writes the learners' offsets to the tape, and reports the repeats that exclusions cause."""

    def __init__(self, ctx: Context, roster: Roster, listings: Listings) -> None:
        self._ctx = ctx
        self._roster = roster
        self._listings = listings
        self._refused_samples = 0

    def record(self, member: Member, read: tuple[Piece, ...], returned: tuple[Piece, ...] = ()) -> None:
        """Record how far a learner has read its pieces, and which it gives back."""
        if not (read or returned):
            return
        ctx = self._ctx
        listing = self._listings.of(member)
        if self._roster.is_excluded(member):
            listing.has_refused_samples = True
            finished = tuple(piece for piece in read if ctx.data.is_finished(member.session, piece))
            if finished or returned:
                ctx.write(ReadLine(ctx.now_ns, member.session, (), returned, refused=finished))
        elif listing.has_refused_samples:
            listing.has_refused_samples = False
            ctx.write(ReadLine(ctx.now_ns, member.session, (), returned, refused=read))
        else:
            ctx.write(ReadLine(ctx.now_ns, member.session, read, returned))

    def count_repeats(self, member: Member, request: DataRequest) -> None:
        """Report the samples that an excluded learner has read since its last request. Call this before `record`."""
        listing = self._listings.of(member)
        earlier_samples = request.samples if listing.samples is None else listing.samples
        listing.samples = request.samples
        is_refused = self._roster.is_excluded(member) or listing.has_refused_samples
        if is_refused and request.samples > earlier_samples:
            self._refused_samples += request.samples - earlier_samples
            self._ctx.set_problem(REFUSED_SAMPLES, _repeats_problem(self._refused_samples))


def _repeats_problem(samples: int) -> Problem:
    """Describe the repeats with one significant digit, because every site logs each change of a problem."""
    rounded = float(f"{samples:.1g}")
    cause = f"about {rounded:,.0f} samples may repeat, because an excluded learner's work on them was refused"
    return Problem(cause, remedy=None, kind=ProblemKind.REPEATS, subject=REFUSED_SAMPLES)
