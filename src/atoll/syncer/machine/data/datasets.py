"""Recognizes a data set by its length and by checksums of a few rows, and compares those of the learners (R16)."""

from __future__ import annotations

from atoll.common.limits import COUNT_MAX
from atoll.protocol.data_messages import (
    FLOATS,
    GROWTHS_MAX,
    ONLY_BLOCK,
    ROWS_MAX,
    DataSet,
    Fingerprint,
    Growth,
    Piece,
    joined_names,
)
from atoll.protocol.fingerprint_rows import fingerprint_rows
from atoll.protocol.messages import WASTED, Advice
from atoll.storage.tape.data_ledger import Position
from atoll.storage.tape.data_state import CatalogEntry, StoredPosition
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.listings import Listings
from atoll.syncer.machine.data.row_offers import first_untouched
from atoll.syncer.machine.learners.members import Member, Roster

DIFFERENT_MAX = 0.25
"""Share of the sampled rows that may differ between equal data sets, because some are augmented at random."""
LENGTH_TOLERANCE = 0.01
"""Share by which the lengths of two data sets may differ. Packing the same text with more processes adds a few rows."""
COMPARED_MIN = 2
"""Number of sampled rows that two data sets must have in common to show that one begins with the other."""
SAME_DATA = (
    "give all learners the same data set, tokenizer and num_proc, with a fixed seed for any random split, or start a "
    "new run with --private-data (or shared=False) on all of them"
)
INDEPENDENT = "so some rows will repeat, and an epoch may cover only 75% of them, or 63% with many such learners"


class DataSets:
    """The data sets in the run's catalog, and those that the learners read."""

    def __init__(self, ctx: Context, roster: Roster, listings: Listings) -> None:
        self._ctx = ctx
        self._roster = roster
        self._listings = listings

    def find(self, dataset: DataSet) -> CatalogEntry | None:
        """Return the known data set that equals this one, if there is one.

        If a script's first data set has nearly the length of a known one, and has not grown from any, the two count as
        the same.
        """
        newest_first = self._ctx.data.datasets()[::-1]
        fingerprint = _without_floats(dataset.fingerprint)
        for source in newest_first:
            if source.rows == dataset.rows and fingerprint_difference(fingerprint, source.fingerprint) is None:
                return source
        if not dataset.is_first or self._find_shorter(dataset) is not None:
            return None
        others = [source for source in newest_first if source.rows != dataset.rows]
        return next((source for source in others if is_similar_length(dataset.rows, source.rows)), None)

    def begin(self, number: int, dataset: DataSet) -> tuple[CatalogEntry, StoredPosition]:
        """Return the entry and the position of a new data set. If it extends a known one, it inherits its position."""
        names = joined_names([ONLY_BLOCK])
        source = CatalogEntry(number, names, rows=dataset.rows, fingerprint=dataset.fingerprint, layout=dataset.layout)
        shorter = self._find_shorter(dataset)
        if shorter is None:
            return source, StoredPosition(number)
        return _grown(shorter, self._ctx.data.position(shorter.number), source)

    def _find_shorter(self, dataset: DataSet) -> CatalogEntry | None:
        """Return the newest data set with whose rows this one begins."""
        ledger = self._ctx.data
        for source in reversed(ledger.datasets()):
            fits_64_bits = ledger.position(source.number).epoch * dataset.rows <= COUNT_MAX
            if fits_64_bits and _has_grown(source, dataset):
                return source
        return None

    def compare_with_others(self, member: Member, ours: DataSet) -> str | None:
        """Compare a new learner's data with another learner's. Return the reason if it must be refused.

        Lesser differences get a notice. Only the start of a run is strict, because later the user may be changing the
        data site by site.
        """
        reader = self._find_reader(member, ours)
        if reader is None:
            return None
        other, theirs = reader
        names = (member.session.name, other.session.name)
        we, they = (f"learner {name}" for name in names)
        lengths = f"{we} has {ours.rows:,} rows of data, but {they} has {theirs.rows:,}"
        if not is_similar_length(ours.rows, theirs.rows):
            return f"{lengths}; {SAME_DATA}" if member.is_founder and theirs.is_first else None
        if theirs.rows != ours.rows:
            text = f"{lengths}, {INDEPENDENT}; prepare the same files with the same num_proc everywhere"
            self._ctx.notice(text, WASTED, names)
        elif difference := fingerprint_difference(ours.fingerprint, theirs.fingerprint):
            fault = f"{we} has other data than {they} in {difference}; {SAME_DATA}"
            integers_differ = fingerprint_difference(_without_floats(ours.fingerprint), theirs.fingerprint) is not None
            if ours.is_strict and member.is_founder and integers_differ:
                return fault
            self._ctx.notice(fault, WASTED, names)
            for learner in (member, other):  # Either may have the wrong data.
                self._ctx.send(learner.stream, Advice(fault))
        elif theirs.order != ours.order:
            self._ctx.notice(
                f"{we} and {they} order their data differently, {INDEPENDENT}; give all the same batch size, "
                "accumulation, number of GPUs and seed",
                WASTED,
                names,
            )
        return None

    def _find_reader(self, member: Member, ours: DataSet) -> tuple[Member, DataSet] | None:
        """Return another learner and its data set: a connected one, or else one that has reported to this syncer."""
        seen = [other for other in self._roster if other.stream is not None or other.pace.echo_at_ns]
        for other in sorted(seen, key=lambda other: other.stream is None):
            theirs = self._listings.of(other).dataset or self._leased_dataset(other, ours)
            if theirs is not None and other is not member:
                return other, theirs
        return None

    def _leased_dataset(self, other: Member, ours: DataSet) -> DataSet | None:
        """Return the data set of a learner that has listed it only to an earlier syncer, as far as the tape has it."""
        ledger = self._ctx.data
        sources = [ledger.catalog[piece.source] for piece in ledger.pieces_of(other.session)[:1]]
        return next((DataSet(source.rows, source.fingerprint, ours.order) for source in sources if source.rows), None)


def describe_change(source: CatalogEntry) -> str:
    """Describe the effect of a new data set on the run's position."""
    if source.growth:
        return f"grew by {source.rows - source.growth[-1].rows:,} rows; the run keeps its position"
    return "is new to the run, so rows that were also in its earlier data will be read again"


def is_similar_length(rows: int, other_rows: int) -> bool:
    """Return whether two lengths may belong to the same data."""
    return abs(rows - other_rows) <= LENGTH_TOLERANCE * other_rows


def _without_floats(fingerprint: Fingerprint) -> Fingerprint:
    """Return a fingerprint without its floating-point fields."""
    return tuple((name, hashes) for name, hashes in fingerprint if not name.startswith(FLOATS))


def _only_samples(fingerprint: Fingerprint, indices: list[int]) -> Fingerprint:
    """Return a fingerprint with only these of its sampled rows."""
    fields = []
    for name, hashes in fingerprint:
        fields.append((name, bytes(hashes[index] for index in indices if index < len(hashes))))
    return tuple(fields)


def _has_grown(old: CatalogEntry, new: DataSet) -> bool:
    """Return whether a data set begins with the rows of another."""
    if not old.rows < new.rows < ROWS_MAX or len(old.growth) >= GROWTHS_MAX:
        return False
    shared_samples = [index for index, row in enumerate(fingerprint_rows(new.rows)) if row < old.rows]
    ours = _only_samples(new.fingerprint, shared_samples)
    theirs = _only_samples(old.fingerprint, shared_samples)
    shared_fields = dict(ours).keys() & dict(theirs).keys()
    is_comparable = len(shared_samples) >= COMPARED_MIN and bool(shared_fields)
    return is_comparable and fingerprint_difference(ours, theirs) is None


def _grown(old: CatalogEntry, position: Position, new: CatalogEntry) -> tuple[CatalogEntry, StoredPosition]:
    """Give a grown data set the position of the old one. Its new rows are mixed into the rest of the epoch."""
    epoch = position.epoch
    start = first_untouched(old, position)
    inherited = Position(epoch, taken=1)
    for piece in position.free.values():
        if piece.epoch == epoch and piece.stop <= start:
            inherited.add_free(piece._replace(source=new.number))
    inherited.add_free(Piece(new.number, epoch, ONLY_BLOCK, start, new.rows))
    earlier_growth = [growth for growth in old.growth if growth.epoch == epoch]
    return new._replace(growth=(*earlier_growth, Growth(epoch, old.rows, start))), inherited.stored(new.number)


def fingerprint_difference(ours: Fingerprint, theirs: Fingerprint) -> str | None:
    """Describe the first field in which two data sets differ, if there is one."""
    their_fields = dict(theirs)
    for name, hashes in ours:
        pairs = list(zip(hashes, their_fields.get(name, b""), strict=False))
        different = sum(1 for our_hash, their_hash in pairs if our_hash != their_hash)
        if different > DIFFERENT_MAX * len(pairs):
            return f"{different} of {len(pairs)} rows (field {name!a})"
    return None
