"""Recognizes the sources that a learner lists, and keeps the run's catalog of them (R16, R48)."""

from collections.abc import Sequence

from atoll.protocol.data_messages import (
    FILES_MAX,
    NAME_BYTES,
    SOURCES_MAX,
    WAIVER,
    DataRequest,
    DataSet,
    Source,
    UnreadableFile,
    joined_names,
    names_in,
)
from atoll.protocol.messages import WASTED
from atoll.storage.tape.data_state import CatalogEntry
from atoll.storage.tape.records import SourceLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.datasets import begin_dataset, describe_change, find_dataset, with_new_fields
from atoll.syncer.machine.data.file_offers import OwnFiles, match_scores
from atoll.syncer.machine.data.listings import DataRefusal, Listings
from atoll.syncer.machine.data.planned_data import PlannedData
from atoll.syncer.machine.data.streams import find_stream, is_unchecked, later_stream_mismatch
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
        self._planned = PlannedData(ctx)
        self._reported: set[tuple[int, int]] = set()
        """Lists of files that were seen before and need no notice, as (source number, sum of the names' hashes)."""

    def register(self, member: Member, message: DataRequest) -> DataRefusal | None:
        """Find or add each of a learner's sources, and add them to the plan. Return any reason to refuse them."""
        is_first_request = message.number == 1 and member.session not in self._ctx.data.held
        sets_plan = not message.is_private and self._planned.may_set(member)
        refusal = None if sets_plan or message.is_private else self._check(member, message.sources)
        if refusal is None:
            refusal = self._list(member, message.sources, is_first_request=is_first_request)
        if refusal is not None:
            return refusal
        if not message.is_private:
            self._planned.accept(self._listings.of(member).sources.values(), replaces_plan=sets_plan)
        if sets_plan:
            self._refuse_replaced_data(member)
        if is_first_request:
            self._report_other_order(member)
        return None

    def set_unreadable(self, member: Member, files: tuple[UnreadableFile, ...]) -> None:
        """Record all files that a learner cannot read."""
        for own in self._listings.of(member).sources.values():
            own.set_unreadable(files)
            if own.source.dataset is None:
                self._planned.record_unreadable(own)

    def _check(self, member: Member, sources: Sequence[Source]) -> DataRefusal | None:
        """Return a refusal if a script's first data is not the plan's, or a later stream is batched differently."""
        name = member.session.name
        refusal = self._planned.refusal(name, [source for source in sources if source.must_be_planned])
        if refusal is not None:
            return DataRefusal(refusal, awaits_owner=True)
        dataset = next((source.dataset for source in sources if source.dataset is not None), None)
        if dataset is None or dataset.layout is None or not dataset.is_strict:
            return None
        mismatch = later_stream_mismatch(self._ctx.data, name, dataset, self._listings.of(member).numbers)
        return None if mismatch is None else DataRefusal(f"{mismatch}. {WAIVER}")

    def _refuse_replaced_data(self, setter: Member) -> None:
        """Stop the learners that have begun with the last plan's data, before `setter` has replaced it."""
        for other in self._roster:
            listing = self._listings.of(other)
            first_data = [own.source for own in listing.sources.values() if own.source.must_be_planned]
            refusal = None if other is setter else self._planned.refusal(other.session.name, first_data)
            if refusal is not None:
                listing.refusal = DataRefusal(refusal, awaits_owner=True)

    def _list(self, member: Member, sources: Sequence[Source], *, is_first_request: bool) -> DataRefusal | None:
        """Make these sources the learner's listing. Return a refusal if the catalog has no room for them."""
        listing = self._listings.of(member)
        listing.sources = {}
        has_data = bool(self._ctx.data.catalog)
        matches = [(source, match_scores(self._ctx.data, source)) for source in sources]
        # Sources of one mix may share files, but each needs its own position. So the best matches choose first.
        matches.sort(key=lambda match: max(match[1].values(), default=0), reverse=True)
        for source, scores in matches:
            if source.dataset is None:
                number = self._register_files(member, source, scores, should_report=has_data)
            else:
                starts_run = member.is_founder and is_first_request
                number = self._register_dataset(member, source.dataset, should_report=not starts_run)
            if number is None:
                return DataRefusal(
                    f"learner {member.session.name} would take the run over its limit of {CATALOG_FILES_MAX:,} files "
                    f"or {CATALOG_SOURCES_MAX} sources, counted over all sites; give all sites the same data"
                )
            # In the script's own order, an adopted run would begin with the very files that plain training has read.
            shuffles = source.shuffles or self._ctx.config.adopt == 1
            bits = self._ctx.data.bits(number)
            listing.sources[source.key] = OwnFiles(source._replace(shuffles=shuffles), number, bits)
            listing.numbers.add(number)
        member.data.reads_files = listing.dataset is None
        # Names are hashes, so their count and their sum serve as a checksum of the list of files.
        member.data.identity = frozenset(
            (own.number, len(own.names), sum(own.names), round(own.source.weight, WEIGHT_DECIMALS))
            for own in listing.sources.values()
        )
        return None

    def _report_other_order(self, member: Member) -> None:
        """Warn if a learner's custom sampler draws other batches from a data set than another learner's."""
        ours = self._listings.of(member)
        others = [other for other in self._roster.present() if other is not member]
        other = next((other for other in others if self._listings.of(other).numbers == ours.numbers), None)
        theirs = None if other is None else self._listings.of(other).dataset
        if other and theirs and ours.dataset and ours.dataset.order != theirs.order:
            names = (member.session.name, other.session.name)
            self._ctx.notice(
                f"learner {names[0]} and learner {names[1]} order their data differently, so some rows will repeat, "
                "and an epoch may cover only 75% of them, or 63% with many such learners; give all the same batch "
                "size, accumulation, number of GPUs and seed",
                WASTED,
                names,
            )

    def _register_dataset(self, member: Member, dataset: DataSet, *, should_report: bool) -> int | None:
        """Return the number of a data set, after adding it to the catalog if it is new; None if it does not fit."""
        ledger = self._ctx.data
        known = self._find_dataset(dataset) if dataset.layout is None else self._find_stream(dataset)
        if known is not None:
            return known.number
        number = self._unused_number()
        forgotten = self._sources_to_forget(1, number)
        if forgotten is None:
            return None
        source, position = begin_dataset(ledger, number, dataset)
        if (should_report or dataset.layout is not None) and ledger.catalog:
            self._ctx.notice(f"the data set of learner {member.session.name} {describe_change(source)}")
        self._ctx.write(SourceLine(self._ctx.now_ns, source, position, forgotten))
        return number

    def _find_dataset(self, dataset: DataSet) -> CatalogEntry | None:
        """Return the known data set with these rows. It gets any fields that were not compared so far."""
        known = find_dataset(self._ctx.data, dataset)
        if known is not None and (completed := with_new_fields(known, dataset)) != known:
            self._ctx.write(SourceLine(self._ctx.now_ns, completed))
        return known

    def _find_stream(self, dataset: DataSet) -> CatalogEntry | None:
        """Return the known stream with these batches. One whose batches were unknown gets their fingerprint."""
        known = find_stream(self._ctx.data, dataset)
        if known is not None and is_unchecked(self._ctx.data, known):
            checked = known._replace(fingerprint=dataset.fingerprint, layout=dataset.layout)
            self._ctx.write(SourceLine(self._ctx.now_ns, checked))
        return known

    def _unused_number(self) -> int:
        return max(self._ctx.data.catalog, default=0) + 1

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
        has_first_probes = source.probes and not (candidates and ledger.catalog[number].probes)
        if new or has_first_probes:
            entry = CatalogEntry(number, joined_names(new), source.probes)
            ctx.write(SourceLine(ctx.now_ns, entry, forgotten=forgotten), sync=True)
        return number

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
