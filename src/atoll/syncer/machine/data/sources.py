"""Recognizes the sources that a learner lists, and keeps the run's catalog of them (R16, R48)."""

from __future__ import annotations

from collections.abc import Sequence

from atoll.protocol.data_messages import (
    FILES_MAX,
    NAME_BYTES,
    SOURCES_MAX,
    DataRequest,
    DataSet,
    Source,
    joined_names,
    names_in,
)
from atoll.protocol.messages import WASTED
from atoll.storage.tape.data_state import CatalogEntry
from atoll.storage.tape.records import SourceLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.datasets import DataSets, describe_change
from atoll.syncer.machine.data.file_offers import OwnFiles
from atoll.syncer.machine.data.listings import Listings
from atoll.syncer.machine.data.streams import (
    ON_PURPOSE,
    confirm_order,
    describe_own_order,
    find_stream,
    indexed_stream_refusal,
    stream_mismatch,
)
from atoll.syncer.machine.learners.members import Member, Roster

CATALOG_FILES_MAX = 2 * FILES_MAX
CATALOG_SOURCES_MAX = 2 * SOURCES_MAX
"""Limits on the catalog, which each tape file repeats. To stay within them, unused sources are forgotten."""
WEIGHT_DECIMALS = 3


class Sources:
    """Gives each source of a learner its number in the run."""

    def __init__(self, ctx: Context, roster: Roster, listings: Listings) -> None:
        self._ctx = ctx
        self._roster = roster
        self._listings = listings
        self._datasets = DataSets(ctx, roster, listings)
        self._reported: set[tuple[int, int]] = set()
        """Lists of files that were seen before and need no notice, as (source number, sum of the names' hashes)."""

    def register(self, member: Member, message: DataRequest) -> str | None:
        """Find or add each of a learner's sources. Return the reason if the learner must be refused."""
        is_first_request = message.number == 1 and member.session not in self._ctx.data.held
        refusal = self._check_stream(member, message.sources)
        if refusal is None and is_first_request:
            refusal = self._compare_with_others(member, message.sources)
        if refusal is not None:
            return refusal
        if is_first_request:
            self._confirm_stream(message.sources)
        self._listings.of(member).sources = {}
        has_data = bool(self._ctx.data.catalog)
        matches = [(source, self._match_scores(source)) for source in message.sources]
        # Sources of one mix may share files, but each needs its own position. So the best matches choose first.
        matches.sort(key=lambda match: max(match[1].values(), default=0), reverse=True)
        for source, scores in matches:
            if source.dataset is None:
                number = self._register_files(member, source, scores, should_report=has_data)
            else:
                starts_run = member.is_founder and is_first_request
                number = self._register_dataset(member, source.dataset, should_report=not starts_run)
            if number is None:
                return (
                    f"learner {member.session.name} would take the run over its limit of {CATALOG_FILES_MAX:,} files "
                    f"or {CATALOG_SOURCES_MAX} sources, counted over all sites; give all sites the same data"
                )
            # In the script's own order, an adopted run would begin with the very files that plain training has read.
            shuffles = source.shuffles or self._ctx.config.adopt == 1
            bits = self._ctx.data.bits(number)
            self._listings.of(member).sources[source.key] = OwnFiles(source._replace(shuffles=shuffles), number, bits)
            self._listings.of(member).numbers.add(number)
        dataset = self._listings.of(member).dataset
        member.data.reads_files = dataset is None
        if dataset is not None and dataset.is_one_way:  # A random stream is another source at each site.
            member.data.identity = dataset.layout
            return None
        # Names are hashes, so their count and their sum serve as a checksum of the list of files.
        member.data.identity = frozenset(
            (own.number, len(own.names), sum(own.names), round(own.source.weight, WEIGHT_DECIMALS))
            for own in self._listings.of(member).sources.values()
        )
        return None

    def _check_stream(self, member: Member, sources: Sequence[Source]) -> str | None:
        """Return a refusal if a learner's stream differs from the run's. With `verify=False`, only warn."""
        dataset = next((source.dataset for source in sources if source.dataset is not None), None)
        if dataset is None or dataset.layout is None:
            return None
        name = member.session.name
        mismatch = stream_mismatch(self._ctx.data, name, dataset, self._listings.of(member).numbers)
        if mismatch is None:
            return None
        if dataset.is_strict:
            return f"{mismatch}. {ON_PURPOSE}"
        self._ctx.notice(f"{mismatch}. It trains on, because its script passes verify=False", WASTED, (name,))
        return None

    def _compare_with_others(self, member: Member, sources: Sequence[Source]) -> str | None:
        for source in sources:
            if source.dataset is not None:
                is_stream = source.dataset.layout is not None
                return None if is_stream else self._datasets.compare_with_others(member, source.dataset)
        refusal = self._compare_with_founders(member, sources)
        if refusal is None and any(source.is_indexed_stream for source in sources):
            return indexed_stream_refusal(self._ctx.data, member.session.name)
        return refusal

    def _confirm_stream(self, sources: Sequence[Source]) -> None:
        """Record that a new session begins with the batches of a known one-way stream, if it does."""
        ledger = self._ctx.data
        for source in sources:
            if source.dataset is None or not source.dataset.is_one_way:
                continue
            known = find_stream(ledger, source.dataset)
            if known is not None and (confirmed := confirm_order(ledger, known)) != known:
                self._ctx.write(SourceLine(self._ctx.now_ns, confirmed))

    def _register_dataset(self, member: Member, dataset: DataSet, *, should_report: bool) -> int | None:
        """Return the number of a data set, after adding it to the catalog if it is new; None if it does not fit."""
        known = self._datasets.find(dataset) if dataset.layout is None else self._find_stream(dataset)
        if known is not None:
            return known.number
        number = self._unused_number()
        forgotten = self._sources_to_forget(1, number)
        if forgotten is None:
            return None
        source, position = self._datasets.begin(number, dataset)
        name = member.session.name
        if dataset.is_one_way and self._ctx.data.datasets():
            self._ctx.notice(describe_own_order(name), WASTED, (name,))
        elif (should_report or dataset.layout is not None) and self._ctx.data.catalog:
            self._ctx.notice(f"the data set of learner {name} {describe_change(source)}")
        self._ctx.write(SourceLine(self._ctx.now_ns, source, position, forgotten))
        return number

    def _find_stream(self, dataset: DataSet) -> CatalogEntry | None:
        """Return the known stream with these batches. One from version 0.10 gets their fingerprint."""
        known = find_stream(self._ctx.data, dataset)
        if known is not None and known.layout is None:
            checked = known._replace(fingerprint=dataset.fingerprint, layout=dataset.layout)
            self._ctx.write(SourceLine(self._ctx.now_ns, checked))
        return known

    def _unused_number(self) -> int:
        return max(self._ctx.data.catalog, default=0) + 1

    def _compare_with_founders(self, member: Member, sources: Sequence[Source]) -> str | None:
        """Return a refusal if a learner that starts the run lists another number of files than the others.

        At the start, a difference is a mistake. Later, the user may be changing the data site by site.
        """
        if not member.is_founder:
            return None
        count = sum(len(source.names) for source in sources) // NAME_BYTES
        for other in self._roster.present():
            if self._listings.of(other).dataset is not None and self._listings.of(other).dataset.layout is not None:
                return (
                    f"the data of learner {member.session.name} is divided by files, but the stream of learner "
                    f"{other.session.name} can be divided only by batches; give all sites the same loader and library"
                )
            theirs = sum(len(own.names) for own in self._listings.of(other).sources.values())
            is_comparable = self._listings.of(other).dataset is None and len(self._listings.of(other).sources) == len(
                sources
            )
            if other is not member and is_comparable and theirs != count:
                return (
                    f"learner {member.session.name} streams {count:,} files, but learner {other.session.name} streams "
                    f"{theirs:,}; give all learners the same files, or start a new run with --private-data (or "
                    "shared=False) on all of them"
                )
        return None

    def _register_files(
        self, member: Member, source: Source, scores: dict[int, float], *, should_report: bool
    ) -> int | None:
        """Return the number of a source, after adding its new files to the catalog; None if they do not fit."""
        ctx = self._ctx
        ledger = self._ctx.data
        names = names_in(source.names)
        assigned = {own.number for own in self._listings.of(member).sources.values()}
        candidates = (scores.keys() & ledger.catalog.keys()) - assigned
        if candidates:
            number = max(sorted(candidates), key=scores.__getitem__)
            bits = ledger.bits(number)
        else:
            number = self._unused_number()
            bits = {}
        new = [name for name in names if name not in bits]
        forgotten = self._sources_to_forget(len(new), number)
        if forgotten is None:
            return None
        key = (number, sum(names))
        if should_report and key not in self._reported:
            self._report_change(member, len(names), len(new), missing=len(bits) + len(new) - len(names))
        if len(self._reported) >= CATALOG_FILES_MAX:
            self._reported.clear()
        self._reported.add(key)
        if new:
            entry = CatalogEntry(number, joined_names(new), source.probes)
            ctx.write(SourceLine(ctx.now_ns, entry, forgotten=forgotten), sync=True)
        return number

    def _match_scores(self, source: Source) -> dict[int, float]:
        """Return the known sources that may be the same as `source`.

        The result maps the number of each such source to the share of files that it has in common with `source`.
        """
        ledger = self._ctx.data
        names = set(names_in(source.names))
        scores = {}
        for number, entry in ledger.catalog.items():
            bits = ledger.bits(number)
            probes = dict(entry.probes)
            probes_equal = [probes[name] == checksum for name, checksum in source.probes if name in probes]
            share = len(bits.keys() & names) / max(len(names), len(bits))
            # A probe is a checksum of a file's first sample. If both sources have probed the same files, one equal
            # probe makes a match. Otherwise at least half of the file names must be equal.
            is_match = any(probes_equal) if probes_equal else share >= 1 / 2
            if is_match and not entry.rows:
                scores[number] = share
        return scores

    def _sources_to_forget(self, new_files: int, kept: int) -> tuple[int, ...] | None:
        """Return the unused sources to drop so that source `kept` can grow by `new_files`; None if it cannot."""
        catalog = self._ctx.data.catalog
        sizes = {number: len(source.names) // NAME_BYTES for number, source in catalog.items()}
        sizes[kept] = sizes.get(kept, 0) + new_files
        used = {kept, *(own.number for member in self._roster for own in self._listings.of(member).sources.values())}
        used |= {piece.source for held in self._ctx.data.held.values() for piece in held.pieces.values()}
        unused = [number for number in sizes if number not in used]
        while len(sizes) > CATALOG_SOURCES_MAX or sum(sizes.values()) > CATALOG_FILES_MAX:
            if not unused:
                return None
            del sizes[unused.pop(0)]
        return tuple(number for number in catalog if number not in sizes)

    def _report_change(self, member: Member, files: int, new: int, missing: int) -> None:
        name = member.session.name
        if new == files:
            self._ctx.notice(
                f"learner {name} reads a new source of {files:,} files from its start; if the run has read the same "
                "data under other file names, it reads that data again"
            )
        elif new or missing:
            self._ctx.notice(
                f"a source of learner {name} has {new:,} new files, and lacks {missing:,} earlier ones; its other "
                f"{files - new:,} files keep their position"
            )
