"""Checks that batch N of a stream is the same at all sites, because the run leases its batches by number (R16).

The catalog keeps each stream's layout and first batches, so the check also covers sites that have left.
"""

import zlib
from collections.abc import Collection

from atoll.protocol.data_messages import BY_ROWS, BY_SEED, DataSet, StreamLayout
from atoll.storage.tape.data_ledger import DataLedger
from atoll.storage.tape.data_state import CatalogEntry
from atoll.syncer.machine.data.datasets import fingerprint_difference

SAME_STREAM = (
    "give all sites the same data, seeds and num_workers, and do not restore the loader's position. Or, at all sites: "
    f"{BY_SEED}; if each site has its own data, start a new run with --private-data"
)


def find_stream(ledger: DataLedger, dataset: DataSet) -> CatalogEntry | None:
    """Return the newest known stream with these batches, or else one whose batches are unknown."""
    fitting = [source for source in reversed(ledger.datasets()) if is_same_stream(ledger, source, dataset)]
    same = [source for source in fitting if _has_same_batches(source, dataset)]
    return next(iter(same + fitting), None)


def is_same_stream(ledger: DataLedger, source: CatalogEntry, dataset: DataSet) -> bool:
    """Return whether a known source is this stream, or a stream with unknown batches that may be it."""
    if not source.is_stream:
        return False
    if is_unchecked(ledger, source):
        return source.layout is None or _has_same_batching(source.layout, dataset.layout)
    return _has_same_batches(source, dataset)


def is_unchecked(ledger: DataLedger, source: CatalogEntry) -> bool:
    """Return whether a stored stream lacks the fingerprint of its first batches.

    Version 0.10 took none. Version 0.11 took it from a later start if a stream counts its passes where a copy shares
    them. It cleared that flag once two sites agreed, but the fingerprint's checksum remains as the order of a draw.
    """
    if source.layout is None or source.layout.is_one_way:
        return True
    order = zlib.crc32(repr(source.fingerprint).encode())
    return any(draw.stream_ranks and draw.order == order for draw in ledger.draws)


def later_stream_mismatch(ledger: DataLedger, name: str, dataset: DataSet, own_sources: Collection[int]) -> str | None:
    """Return how a stream that a script opens later differs from the others', if samples may repeat because of it.

    It may have any batches. Only its layout is compared, and not with `own_sources`, which the session has read before.
    """
    if find_stream(ledger, dataset) is not None:
        return None
    numbers = {planned.number for planned in ledger.plan.sources} - set(own_sources)
    others = [source for source in reversed(ledger.datasets()) if source.number in numbers]
    return _layout_mismatch(name, dataset, [source for source in others if ledger.is_begun(source.number)])


def _layout_mismatch(name: str, dataset: DataSet, streams: list[CatalogEntry]) -> str | None:
    ours = dataset.layout
    assert ours is not None
    layouts = [source.layout for source in streams if source.layout]
    if layouts and not any(_has_same_batching(layout, ours) for layout in layouts):
        return (
            f"learner {name} reads its stream with {_describe(ours)}, but the run with {_describe(layouts[0])}, so "
            f"samples would repeat; use the run's numbers. Or, at all sites: {BY_ROWS}"
        )
    for source in streams:
        if source.layout and _has_same_first_batches(source, dataset):
            return (
                f"the stream of learner {name} has {ours.batches:,} batches, but the run's has "
                f"{source.layout.batches:,}, so samples would repeat; give all sites the same files"
            )
    return None


def first_stream_mismatch(ledger: DataLedger, name: str, dataset: DataSet, planned: list[CatalogEntry]) -> str | None:
    """Return why a script cannot begin with a stream that is none of the `planned` sources."""
    streams = [source for source in planned if source.is_stream]
    if streams:
        mismatch = _layout_mismatch(name, dataset, streams)
        if mismatch is not None:
            return mismatch
        return (
            f"the stream of learner {name} begins with other batches than the run's, so samples would repeat; "
            f"{SAME_STREAM}"
        )
    if planned:
        return (
            f"the run divides its data by files or rows, but learner {name} would divide its stream by batches, and "
            f"start over; give all sites the same loader and library. To keep the position of this stream, {BY_ROWS}"
        )
    if any(draw.stream_ranks for draw in ledger.draws):
        return (
            f"the run divides its stream by seed, but learner {name} would divide it by batches; pass "
            'by="seed" to learner.batches, or --divide-by seed'
        )
    return None


def _has_same_batches(source: CatalogEntry, dataset: DataSet) -> bool:
    known_lengths = {layout.batches for layout in (source.layout, dataset.layout) if layout and layout.batches}
    return len(known_lengths) <= 1 and _has_same_first_batches(source, dataset)


def _has_same_first_batches(source: CatalogEntry, dataset: DataSet) -> bool:
    if source.layout is None or not _has_same_batching(source.layout, dataset.layout):
        return False
    ours = dict(dataset.fingerprint).keys()
    theirs = dict(source.fingerprint).keys()
    has_same_fields = ours == theirs or not ours.isdisjoint(theirs)
    return has_same_fields and fingerprint_difference(dataset.fingerprint, source.fingerprint) is None


def _has_same_batching(layout: StreamLayout, other: StreamLayout | None) -> bool:
    """Compare two layouts without their workers. If those matter, the first batches differ."""
    return other is not None and layout.ranks == other.ranks and layout.batch_size == other.batch_size


def _describe(layout: StreamLayout) -> str:
    return f"ranks={layout.ranks} and batch_size={layout.batch_size or None}"
