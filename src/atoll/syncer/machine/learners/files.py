"""Recognizes the sources of a learner's streams, and leases their files (R48)."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence

from atoll.protocol.file_messages import (
    FILES_MAX,
    NAME_BYTES,
    PIECES_MAX,
    SOURCES_MAX,
    FilesGranted,
    FilesRequest,
    Piece,
    Source,
    Want,
    joined_names,
    names_in,
)
from atoll.storage.tape.records import FilesLine, FileSourceLine, FilesReadLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.file_offers import Offer, OwnFiles
from atoll.syncer.machine.learners.file_watch import FileWatch
from atoll.syncer.machine.learners.members import Member, Roster

CATALOG_FILES_MAX = 2 * FILES_MAX
CATALOG_SOURCES_MAX = 2 * SOURCES_MAX
"""Limits on what the head of a tape file lists. Sources that nobody reads are forgotten to keep them."""
WEIGHT_DECIMALS = 3


def free_files(ctx: Context, member: Member, source: int | None = None) -> None:
    """Free a learner's unread pieces for the others, or only those of one source. It may still read them too."""
    if pieces := tuple(each for each in ctx.data.files.pieces_of(member.session) if source in (None, each.source)):
        ctx.write(FilesReadLine(ctx.now_ns, member.session, (), pieces), sync=True)


class FileLeases:
    """Answers requests for files."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._reported: set[tuple[int, int]] = set()
        """Each source and list of files that the user knows of."""
        self._watch = FileWatch(ctx, roster)

    def requested(self, member: Member, message: FilesRequest) -> str:
        """Record a learner's offsets, and lease pieces to it. Returns an error message for an invalid request."""
        ctx = self._ctx
        held = self._ctx.data.files.held.get(member.session)
        number = held.number if held else 0
        if invalid := _invalid(message, number):
            return invalid
        if message.sources and (fault := self._meet(member, message)):
            ctx.notice(fault)
            ctx.send(member.stream, FilesGranted(message.number, fault=fault))
            return ""
        if message.unreadable is not None:
            for own in member.files.values():
                own.set_unreadable(message.unreadable)
        if held and message.number == number:
            ctx.send(member.stream, FilesGranted(number, held.granted, must_wait=self._watch.review(member, message)))
        elif any(want.key not in member.files for want in message.wants):
            ctx.send(member.stream, FilesGranted(message.number, needs_sources=True))
        else:
            self._grant(member, message)
        return ""

    def _grant(self, member: Member, message: FilesRequest) -> None:
        ctx = self._ctx
        if message.read or message.returned:
            ctx.write(FilesReadLine(ctx.now_ns, member.session, message.read, message.returned))
        leases = tuple(self._leases(member, message.wants))
        skipped_passes = self._watch.skipped_passes(member, message.wants, leases)
        ctx.write(FilesLine(ctx.now_ns, member.session, message.number, leases), sync=bool(leases))
        if self._roster.is_excluded(member):
            free_files(ctx, member)
        must_wait = self._watch.review(member, message)
        answer = FilesGranted(
            message.number, leases, needs_sources=not member.files, must_wait=must_wait, skipped_passes=skipped_passes
        )
        ctx.send(member.stream, answer)

    def _leases(self, member: Member, wants: Sequence[Want]) -> Iterator[tuple[Piece, ...]]:
        offers: dict[int, Offer] = {}
        held = defaultdict[int, list[Piece]](list)
        for piece in (piece for each in self._ctx.data.files.held.values() if wants for piece in each.pieces.values()):
            held[piece.source].append(piece)
        room = PIECES_MAX - len(self._ctx.data.files.pieces_of(member.session))
        for index, want in enumerate(wants):
            own = member.files[want.key]
            own.file_samples = want.file_samples or own.file_samples
            if own.number not in offers:
                offers[own.number] = self._offer(member, own, held[own.number])
            yield (lease := offers[own.number].lease(want, -(-room // (len(wants) - index))))
            room -= len(lease)

    def _offer(self, member: Member, own: OwnFiles, held: Sequence[Piece]) -> Offer:
        """Before anybody reads past the end of an epoch, offline learners give up their part of it."""
        ctx = self._ctx
        ledger = self._ctx.data.files
        if (own.mask & ~ledger.position(own.number).taken).bit_count() < own.source.readers:
            for other in self._roster:
                if other.state == "away":
                    free_files(ctx, other, own.number)
        present = [other for other in self._roster.present() if other is not member]
        others = [each for other in present for each in other.files.values() if each.number == own.number]
        # Learners that have yet to ask probably have as many readers.
        expected = max(1 + len(present), ctx.config.learners if member.founder else 0) - len(others)
        readers = sum(each.source.readers for each in others) + max(1, expected) * own.source.readers
        return Offer(ledger, own, others, readers, zlib.crc32(ctx.config.run_id.encode()), held)

    # ------------------------------------------------------------ identity

    def _meet(self, member: Member, message: FilesRequest) -> str:
        """Find or add each of a learner's sources. Returns why it is refused, if it is."""
        if message.number == 1 and (fault := self._founders_differ(member, message.sources)):
            return fault
        member.files = {}
        has_data = bool(self._ctx.data.files.catalog)
        matches = [(source, self._matches(source)) for source in message.sources]
        # Sources of one mix may overlap, as a subset with more weight does. Each needs a position of its own.
        for source, scores in sorted(matches, key=lambda match: -max(match[1].values(), default=0)):
            if (number := self._register(member, source, scores, reports=has_data)) is None:
                return (
                    f"learner {member.session.name} would take the run over its limit of {CATALOG_FILES_MAX:,} files "
                    f"or {CATALOG_SOURCES_MAX} sources, counted over all sites; give all sites the same data"
                )
            member.files[source.key] = OwnFiles(source, number, self._ctx.data.files.bits(number))
        member.data = frozenset(
            (own.number, len(own.names), sum(own.names), round(own.source.weight, WEIGHT_DECIMALS))
            for own in member.files.values()
        )
        return ""

    def _founders_differ(self, member: Member, sources: Sequence[Source]) -> str:
        """At the start of a run, a difference is a mistake. Later, the user may be changing the data site by site."""
        count = sum(len(source.names) for source in sources) // NAME_BYTES
        for other in self._roster.present() if member.founder else ():
            theirs = sum(len(own.names) for own in other.files.values())
            if other is not member and len(other.files) == len(sources) and theirs != count:
                return (
                    f"learner {member.session.name} streams {count:,} files, but learner {other.session.name} streams "
                    f"{theirs:,}; give all learners the same files, or start a new run with --private-data (or "
                    "shared=False) on all of them"
                )
        return ""

    def _register(self, member: Member, source: Source, scores: dict[int, float], *, reports: bool) -> int | None:
        """Return the number of a source, after adding its new files to the catalog; None if they do not fit."""
        ctx = self._ctx
        ledger = self._ctx.data.files
        names = names_in(source.names)
        unused = (scores.keys() & ledger.catalog.keys()) - {own.number for own in member.files.values()}
        number = max(sorted(unused), key=scores.__getitem__, default=max(ledger.catalog, default=0) + 1)
        bits = ledger.bits(number) if number in unused else {}
        new = [name for name in names if name not in bits]
        if (forgotten := self._to_forget(len(new), number)) is None:
            return None
        if (key := (number, sum(names))) not in self._reported and reports:
            self._report(member, len(names), len(new), len(bits) + len(new) - len(names))
        self._reported = {key, *(self._reported if len(self._reported) < CATALOG_FILES_MAX else ())}
        if new:
            ctx.write(FileSourceLine(ctx.now_ns, number, joined_names(new), source.probes, forgotten), sync=True)
        return number

    def _matches(self, source: Source) -> dict[int, float]:
        """Return the known sources that this may be, each with the share of files that the two have in common."""
        ledger = self._ctx.data.files
        names = set(names_in(source.names))
        found = {}
        for number, known in ledger.catalog.items():
            bits = ledger.bits(number)
            probes = dict(known.probes)
            same = [probes[name] == checksum for name, checksum in source.probes if name in probes]
            share = len(bits.keys() & names) / max(len(names), len(bits))
            if any(same) if same else share >= 1 / 2:
                found[number] = share
        return found

    def _to_forget(self, new_files: int, kept: int) -> tuple[int, ...] | None:
        catalog = self._ctx.data.files.catalog
        sizes = {number: len(source.names) // NAME_BYTES for number, source in catalog.items()}
        sizes[kept] = sizes.get(kept, 0) + new_files
        used = {kept, *(own.number for member in self._roster for own in member.files.values())}
        unused = [number for number in sizes if number not in used]
        while len(sizes) > CATALOG_SOURCES_MAX or sum(sizes.values()) > CATALOG_FILES_MAX:
            if not unused:
                return None
            del sizes[unused.pop(0)]
        return tuple(number for number in catalog if number not in sizes)

    def _report(self, member: Member, files: int, new: int, missing: int) -> None:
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


def _invalid(message: FilesRequest, number: int) -> str:
    if message.number < max(1, number):  # a gap is fine: a crash can lose the lines of requests without leases
        return f"it asked for files with number {message.number} after {number}"
    if sum(len(source.names) for source in message.sources) > FILES_MAX * NAME_BYTES:
        return f"it listed more than {FILES_MAX} files"
    for source in message.sources:
        if not source.names or len(set(names_in(source.names))) * NAME_BYTES != len(source.names):
            return "it listed a source without files, or one file twice"
    return ""
