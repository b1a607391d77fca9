"""Checks that batch N of a stream is the same at all sites, because the run leases its batches by number (R16).

The catalog keeps each stream's layout and first batches, so the check also covers sites that have left.
"""

from __future__ import annotations

from collections.abc import Collection

from atoll.protocol.data_messages import DataSet, StreamLayout
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import CatalogEntry
from atoll.syncer.machine.data.datasets import INDEPENDENT, fingerprint_difference

ON_PURPOSE = (
    "To begin other data on purpose, pass verify=False to learner.batches. If a trainer calls that for you, start a "
    "new run from this one's model with --init"
)


def find_stream(ledger: DataLedger, dataset: DataSet) -> CatalogEntry | None:
    """Return the known stream with these batches. One from version 0.10 has no layout, and matches any."""
    streams = _streams_of(ledger)
    same = [source for source in streams if _has_same_batches(source, dataset)]
    unchecked = [source for source in streams if source.layout is None]
    return next(iter(same + unchecked), None)


def stream_mismatch(ledger: DataLedger, name: str, dataset: DataSet, own_sources: Collection[int]) -> str | None:
    """Return how a learner's stream differs from the run's, if samples may repeat because of it.

    A script's later stream may have any batches. Only its layout is compared, and not with `own_sources`, which the
    session has read before.
    """
    if find_stream(ledger, dataset) is not None:
        return None
    others = [source for source in _begun_streams(ledger) if source.number not in own_sources]
    mismatch = _layout_mismatch(name, dataset, others)
    if mismatch is None and dataset.is_first:
        return _first_stream_mismatch(ledger, name, dataset)
    return mismatch


def _layout_mismatch(name: str, dataset: DataSet, streams: list[CatalogEntry]) -> str | None:
    ours = dataset.layout
    assert ours is not None
    layouts = [source.layout for source in streams if source.layout]
    if layouts and not any(_has_same_batching(layout, ours) for layout in layouts):
        return (
            f"learner {name} reads its stream with {_describe(ours)}, but the run with {_describe(layouts[0])}, so "
            "samples would repeat; use the run's numbers, or divide the stream's files with atoll.files"
        )
    for source in streams:
        if source.layout and _has_same_first_batches(source, dataset):
            return (
                f"the stream of learner {name} has {ours.batches:,} batches, but the run's has "
                f"{source.layout.batches:,}, so samples would repeat; give all sites the same files"
            )
    return None


def _first_stream_mismatch(ledger: DataLedger, name: str, dataset: DataSet) -> str | None:
    """Compare a script's first stream. A one-way stream may be random, so it may differ before `confirm_order`."""
    layouts = [source.layout for source in _begun_streams(ledger) if source.layout]
    if not layouts:
        if all(source.is_stream for source in ledger.catalog.values()):
            return None
        return (
            f"the run divides its data by files or rows, but the stream of learner {name} can be divided only by "
            "batches; give all sites the same loader and library"
        )
    if dataset.is_one_way and dataset.layout in layouts:
        return None
    return (
        f"the stream of learner {name} begins with other batches than the run's, so samples would repeat; use the same "
        f"data, seed and num_workers ({layouts[0].workers}) at all sites, and do not restore the loader's position"
    )


def indexed_stream_refusal(ledger: DataLedger, name: str) -> str | None:
    """Return a refusal if the run has its position only in batch numbers, which do not translate into rows."""
    has_files = any(not source.rows for source in ledger.catalog.values())
    if has_files or not _begun_streams(ledger):
        return None
    return (
        f"the run divides its stream by batches, but learner {name} would divide it by rows, and start over; to keep "
        f"the position, wrap the data set in an IterableDataset without __getitem__. {ON_PURPOSE}"
    )


def confirm_order(ledger: DataLedger, source: CatalogEntry) -> CatalogEntry:
    """Return the entry of a stream with whose batches a new session begins too.

    Such a stream is not random, so the catalog no longer lists it as one-way. A site with other batches has probably
    restored its position. It would read the run's order again, and no estimate for independent orders would show that.
    """
    if source.layout is None or not _is_begun(ledger, source):
        return source
    return source._replace(layout=source.layout._replace(is_one_way=False))


def describe_own_order(name: str) -> str:
    """Return the notice for a one-way stream that begins with other batches than the run's."""
    return (
        f"the stream of learner {name} has an order of its own, {INDEPENDENT}; give it a fixed seed, and do not "
        "restore its position"
    )


def _streams_of(ledger: DataLedger) -> list[CatalogEntry]:
    """Return the run's streams, newest first."""
    return [source for source in reversed(ledger.datasets()) if source.is_stream]


def _begun_streams(ledger: DataLedger) -> list[CatalogEntry]:
    return [source for source in _streams_of(ledger) if _is_begun(ledger, source)]


def _is_begun(ledger: DataLedger, source: CatalogEntry) -> bool:
    """Return whether any batch is read or leased. A site that failed before its first step does not bind the run."""
    free = ledger.position(source.number).free.values()
    return 0 < sum(len(piece.unread_rows) for piece in free) < source.rows


def _has_same_batches(source: CatalogEntry, dataset: DataSet) -> bool:
    known_lengths = {layout.batches for layout in (source.layout, dataset.layout) if layout and layout.batches}
    return len(known_lengths) <= 1 and _has_same_first_batches(source, dataset)


def _has_same_first_batches(source: CatalogEntry, dataset: DataSet) -> bool:
    if source.layout is None or dataset.layout is None or not _has_same_batching(source.layout, dataset.layout):
        return False
    has_same_fields = dict(source.fingerprint).keys() == dict(dataset.fingerprint).keys()
    return has_same_fields and fingerprint_difference(dataset.fingerprint, source.fingerprint) is None


def _has_same_batching(layout: StreamLayout, other: StreamLayout) -> bool:
    """Compare two layouts without their workers. If those matter, the first batches differ."""
    return layout.ranks == other.ranks and layout.batch_size == other.batch_size


def _describe(layout: StreamLayout) -> str:
    return f"ranks={layout.ranks} and batch_size={layout.batch_size or None}"
