"""Recognizes a data set by its length and by checksums of a few rows (R16)."""

from atoll.common.limits import COUNT_MAX
from atoll.policy.fingerprint_rows import fingerprint_rows
from atoll.protocol.data_messages import (
    FIELDS_MAX,
    GROWTHS_MAX,
    ONLY_BLOCK,
    ROWS_MAX,
    DataSet,
    Fingerprint,
    Growth,
    Piece,
    joined_names,
)
from atoll.storage.tape.data_ledger import DataLedger, Position
from atoll.storage.tape.data_state import CatalogEntry, StoredPosition
from atoll.syncer.machine.data.row_offers import first_untouched

DIFFERENT_MAX = 0.25
"""Share of the sampled rows that may differ between equal data sets, because some are augmented at random."""
COMPARED_MIN = 2
"""Number of sampled rows that two data sets must have in common to show that one begins with the other."""


def find_dataset(ledger: DataLedger, dataset: DataSet) -> CatalogEntry | None:
    """Return the newest known data set that equals this one, if there is one."""
    return next((source for source in reversed(ledger.datasets()) if not dataset_difference(dataset, source)), None)


def dataset_difference(ours: DataSet, theirs: CatalogEntry) -> str | None:
    """Describe how two data sets differ, if they do."""
    if ours.rows != theirs.rows:
        return f"{ours.rows:,} rows instead of {theirs.rows:,}"
    our_fields = dict(ours.fingerprint)
    their_fields = dict(theirs.fingerprint)
    if our_fields and their_fields and our_fields.keys().isdisjoint(their_fields):
        return f"its rows have the field {min(our_fields)!a} instead of {min(their_fields)!a}"
    return fingerprint_difference(ours.fingerprint, theirs.fingerprint)


def with_new_fields(known: CatalogEntry, dataset: DataSet) -> CatalogEntry:
    """Return the entry of an equal data set, with the fields that its first learner has not compared."""
    fields = dict(known.fingerprint)
    new = [(name, hashes) for name, hashes in dataset.fingerprint if name not in fields]
    return known._replace(fingerprint=(*known.fingerprint, *new)[:FIELDS_MAX])


def begin_dataset(ledger: DataLedger, number: int, dataset: DataSet) -> tuple[CatalogEntry, StoredPosition]:
    """Return the entry and the position of a new data set. If it extends a known one, it inherits its position."""
    names = joined_names([ONLY_BLOCK])
    source = CatalogEntry(number, names, rows=dataset.rows, fingerprint=dataset.fingerprint, layout=dataset.layout)
    for shorter in reversed(ledger.datasets()):
        position = ledger.position(shorter.number)
        fits_64_bits = position.epoch * dataset.rows <= COUNT_MAX
        if fits_64_bits and _has_grown(shorter, dataset):
            return _grown(shorter, position, source)
    return source, StoredPosition(number)


def describe_change(source: CatalogEntry) -> str:
    """Describe the effect of a new data set on the run's position."""
    if source.growth:
        return f"grew by {source.rows - source.growth[-1].rows:,} rows; the run keeps its position"
    return "is new to the run, so rows that were also in its earlier data will be read again"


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
            return f"{different} of {len(pairs)} compared rows differ in field {name!a}"
    return None
