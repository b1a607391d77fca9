"""Checks that batch N of a stream is the same at all sites, because the run leases its batches by number (R16).

The catalog keeps each stream's layout and first batches, so the check also covers sites that have left.
"""

from __future__ import annotations

from atoll.protocol.data_messages import NEW_DATA, DataSet, StreamLayout
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import CatalogEntry
from atoll.syncer.machine.learners.datasets import INDEPENDENT, fingerprint_difference

ON_PURPOSE = f"To begin other data on purpose, set {NEW_DATA}=1"


def find_stream(ledger: DataLedger, dataset: DataSet) -> CatalogEntry | None:
    """Return the known stream with these batches. One from version 0.10 has no layout, and matches any."""
    streams = _streams_of(ledger)
    same = [source for source in streams if _has_same_batches(source, dataset)]
    unchecked = [source for source in streams if source.layout is None]
    return next(iter(same + unchecked), None)


def stream_refusal(ledger: DataLedger, name: str, dataset: DataSet) -> str | None:
    """Return why a learner must not begin with this stream, if it must not.

    A one-way stream may be random, so other batches than the run's are no mistake before `confirm_order`.
    """
    assert dataset.layout is not None
    if not dataset.is_strict or not dataset.is_first or find_stream(ledger, dataset) is not None:
        return None
    layouts = [source.layout for source in _streams_of(ledger) if source.layout and _is_begun(ledger, source)]
    if not layouts:
        if all(source.is_stream for source in ledger.catalog.values()):
            return None
        return (
            f"the run divides its data by files or rows, but the stream of learner {name} can be divided only by "
            f"batches; give all sites the same loader and library. {ON_PURPOSE}"
        )
    if not any(_has_same_batching(layout, dataset.layout) for layout in layouts):
        return (
            f"learner {name} reads its stream with {_describe(dataset.layout)}, but the run with "
            f"{_describe(layouts[0])}, so samples would repeat; use the run's numbers, or divide the stream's files "
            f"with atoll.files. {ON_PURPOSE}"
        )
    if dataset.is_one_way and dataset.layout in layouts:
        return None
    return (
        f"the stream of learner {name} begins with other batches than the run's, so samples would repeat; use the same "
        f"data, seed and num_workers ({layouts[0].workers}) at all sites, and do not restore the loader's position. "
        f"{ON_PURPOSE}"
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


def _is_begun(ledger: DataLedger, source: CatalogEntry) -> bool:
    """Return whether any batch is read or leased. A site that failed before its first step does not bind the run."""
    free = ledger.position(source.number).free.values()
    return 0 < sum(len(piece.unread_rows) for piece in free) < source.rows


def _has_same_batches(source: CatalogEntry, dataset: DataSet) -> bool:
    if source.layout is None or dataset.layout is None or not _has_same_batching(source.layout, dataset.layout):
        return False
    has_same_fields = dict(source.fingerprint).keys() == dict(dataset.fingerprint).keys()
    return has_same_fields and fingerprint_difference(dataset.fingerprint, source.fingerprint) is None


def _has_same_batching(layout: StreamLayout, other: StreamLayout) -> bool:
    """Compare two layouts without their workers. If those matter, the first batches differ."""
    return layout.ranks == other.ranks and layout.batch_size == other.batch_size


def _describe(layout: StreamLayout) -> str:
    return f"ranks={layout.ranks} and batch_size={layout.batch_size or None}"
