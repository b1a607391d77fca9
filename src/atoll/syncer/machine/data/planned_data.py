"""Holds each starting script to the data of the run's plan (R16, R53).

The first site sets that data, and so does the first one after `atoll resume --new-recipe`. Whatever an accepted script
opens later joins it. A script's first data must then be among it, whether its site is new, restarted or a replacement.
"""

import math
from collections.abc import Iterable, Sequence

from atoll.protocol.data_messages import SOURCES_MAX, UNREADABLE_MAX, WAIVER, DataSet, Source, names_in
from atoll.storage.tape.data_state import CatalogEntry, DataPlan, PlannedSource
from atoll.storage.tape.records import DataPlanLine, SourceLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.data.datasets import dataset_difference
from atoll.syncer.machine.data.file_offers import OwnFiles, mask_of, match_scores
from atoll.syncer.machine.data.streams import first_stream_mismatch, is_same_stream
from atoll.syncer.machine.learners.members import Member

PLANNED_MAX = 2 * SOURCES_MAX
"""Limit on the plan's sources, because a script may open other data in each epoch. The oldest are dropped."""
WEIGHT_TOLERANCE = 1e-6
OWN_DATA = "If each site has its own data, start a new run with --private-data"
SAME_DATA = "give it the run's files, tokenizer and data settings, with a fixed seed for anything random"


class PlannedData:
    """Compares first data with the plan, and records the data that the run has accepted."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    def may_set(self, member: Member) -> bool:
        """Return whether this learner's data replaces the plan's. Sites that failed before reading bind no run."""
        ledger = self._ctx.data
        setters = ledger.plan.setters
        if setters is not None and (not setters or member.session.name in setters):
            return True
        if not member.is_founder or ledger.draws:
            return False
        return not any(map(ledger.is_begun, ledger.catalog))

    def refusal(self, name: str, sources: Sequence[Source]) -> str | None:
        """Return why a script must not begin with these sources, with the remedies; None if the run has them."""
        for source in sources:
            if source.dataset is not None and source.dataset.layout is not None:
                mismatch = self._stream_mismatch(name, source.dataset)
            else:
                mismatch = self._mismatch(name, source)
            if mismatch is not None:
                return f"{mismatch}. To make its data the run's, use `atoll resume RUN --new-recipe --from-site {name}`"
        return None

    def accept(self, sources: Iterable[OwnFiles], *, replaces_plan: bool) -> None:
        """Add a learner's sources to the plan, or make them its only ones."""
        old = self._ctx.data.plan
        kept = DataPlan() if replaces_plan else old
        planned = dict.fromkeys([*kept.sources, *map(_planned_source, sources)])
        new = kept._replace(sources=tuple(planned)[-PLANNED_MAX:])
        if new != old:
            self._ctx.write(DataPlanLine(self._ctx.now_ns, new), sync=True)

    def record_unreadable(self, own: OwnFiles) -> None:
        """Remember the files that have failed twice, so that sites may remove them from their lists (R49)."""
        entry = self._ctx.data.catalog[own.number]
        failed = [name for name, file in own.unreadable.items() if file.is_confirmed]
        names = tuple(dict.fromkeys([*entry.unreadable, *failed]))
        if len(names) > len(entry.unreadable):
            update = CatalogEntry(own.number, b"", unreadable=names[-UNREADABLE_MAX:])
            self._ctx.write(SourceLine(self._ctx.now_ns, update), sync=True)

    def _entries(self) -> list[CatalogEntry]:
        """Return the plan's sources, newest first. A run of version 0.12 has only its catalog."""
        ledger = self._ctx.data
        numbers = [planned.number for planned in ledger.plan.sources] or list(ledger.catalog)
        return [ledger.catalog[number] for number in reversed(numbers)]

    def _stream_mismatch(self, name: str, dataset: DataSet) -> str | None:
        entries = self._entries()
        if any(is_same_stream(self._ctx.data, entry, dataset) for entry in entries):
            return None
        return first_stream_mismatch(self._ctx.data, name, dataset, entries)

    def _mismatch(self, name: str, source: Source) -> str | None:
        entries = self._entries()
        if not entries:  # The run's sites have drawn their batches themselves so far.
            return None
        if source.dataset is None:
            differences = self._file_differences(source)
        else:
            differences = [dataset_difference(source.dataset, entry) for entry in entries if entry.rows]
        if None in differences:
            return None
        if entries[0].is_stream:
            return (
                f"learner {name} divides its data by files or rows, but the run divides a stream by batches; give all "
                "sites the same loader"
            )
        detail = differences[0] if differences else _describe_unknown(source)
        return f"learner {name} has other data than the run ({detail}); {SAME_DATA}. {OWN_DATA}. {WAIVER}"

    def _file_differences(self, source: Source) -> list[str | None]:
        """Return how a source differs from each list of the plan that has some of its files, newest first."""
        ledger = self._ctx.data
        numbers = match_scores(ledger, source)
        if not ledger.plan.sources:  # Version 0.12 stored neither the sites' lists nor their weights.
            return [self._new_files(source, number) for number in numbers]
        candidates = [planned for planned in reversed(ledger.plan.sources) if planned.number in numbers]
        return [self._file_difference(source, planned) for planned in candidates]

    def _new_files(self, source: Source, number: int) -> str | None:
        new = set(names_in(source.names)) - self._ctx.data.bits(number).keys()
        return f"{len(new):,} of a source's {source.files:,} files are new" if new else None

    def _file_difference(self, source: Source, planned: PlannedSource) -> str | None:
        if new_files := self._new_files(source, planned.number):
            return new_files
        ledger = self._ctx.data
        bits = ledger.bits(planned.number)
        ours = mask_of((bits[name] for name in names_in(source.names)), len(bits))
        theirs = int.from_bytes(planned.files)
        optional = mask_of((bits[name] for name in ledger.catalog[planned.number].unreadable), len(bits))
        added = (ours & ~theirs & ~optional).bit_count()
        missing = (theirs & ~ours & ~optional).bit_count()
        if added:
            return f"{added:,} of a source's {source.files:,} files are new"
        if missing:
            return f"a source lacks {missing:,} of its {theirs.bit_count():,} files"
        if not math.isclose(source.weight, planned.weight, rel_tol=WEIGHT_TOLERANCE):
            return f"a source is {source.weight:g} of its mix instead of {planned.weight:g}"
        return None


def _planned_source(own: OwnFiles) -> PlannedSource:
    """Return the plan's entry for a learner's source."""
    files = own.mask.to_bytes((own.mask.bit_length() + 7) // 8)
    return PlannedSource(own.number, files, own.source.weight)


def _describe_unknown(source: Source) -> str:
    if source.dataset is None:
        return f"a source of {source.files:,} files has other names or contents"
    return f"a data set of {source.dataset.rows:,} rows instead of files"
