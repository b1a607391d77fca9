"""Recognizes the sources of a learner's streams, and leases their files (R48)."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import ceil

from atoll.protocol.file_messages import (
    FILES_MAX,
    NAME_BYTES,
    PIECES_MAX,
    SOURCES_MAX,
    FilesGranted,
    FilesRequest,
    LeaseRequest,
    Piece,
    Source,
    joined_names,
    names_in,
)
from atoll.storage.tape.records import FilesLine, FileSourceLine, FilesReadLine
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.file_offers import LeasePlanner, OwnFiles
from atoll.syncer.machine.learners.file_watch import FileWatch
from atoll.syncer.machine.learners.members import Member, Roster

CATALOG_FILES_MAX = 2 * FILES_MAX
CATALOG_SOURCES_MAX = 2 * SOURCES_MAX
"""Limits on the catalog, which each tape file repeats. To stay within them, unused sources are forgotten."""
WEIGHT_DECIMALS = 3


def free_files(ctx: Context, member: Member, source: int | None = None) -> None:
    """Let others lease a learner's unread pieces, of all sources or of one. The learner may still read them too."""
    pieces = tuple(ctx.data.files.pieces_of(member.session))
    if source is not None:
        pieces = tuple(piece for piece in pieces if piece.source == source)
    if pieces:
        ctx.write(FilesReadLine(ctx.now_ns, member.session, (), pieces), sync=True)


class FileLeases:
    """Answers requests for files."""

    def __init__(self, ctx: Context, roster: Roster) -> None:
        self._ctx = ctx
        self._roster = roster
        self._reported: set[tuple[int, int]] = set()
        """Lists of files that were seen before and need no notice, as (source number, sum of the names' hashes)."""
        self._watch = FileWatch(ctx, roster)

    def handle_request(self, member: Member, message: FilesRequest) -> str | None:
        """Record a learner's offsets, and lease pieces to it. Return the fault if the request breaks the protocol."""
        ctx = self._ctx
        held = ctx.data.files.held.get(member.session)
        number = held.number if held else 0
        fault = _request_fault(message, number)
        if fault is not None:
            return fault
        refusal = self._register_sources(member, message) if message.sources else None
        if refusal is not None:
            ctx.notice(refusal)
            ctx.send(member.stream, FilesGranted(message.number, fault=refusal))
            return None
        if message.unreadable is not None:
            for own in member.data.files.values():
                own.set_unreadable(message.unreadable)
        # A repeated request gets the same leases again.
        if held and message.number == number:
            must_wait = self._watch.review(member, message)
            ctx.send(member.stream, FilesGranted(number, held.granted, must_wait=must_wait))
        elif any(want.key not in member.data.files for want in message.wants):
            ctx.send(member.stream, FilesGranted(message.number, needs_sources=True))
        else:
            self._grant(member, message)
        return None

    def _grant(self, member: Member, message: FilesRequest) -> None:
        """Record what the learner has read, choose its new leases, and send them once they are on the tape."""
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
            message.number,
            leases,
            needs_sources=not member.data.files,
            must_wait=must_wait,
            skipped_passes=skipped_passes,
        )
        ctx.send(member.stream, answer)

    def _leases(self, member: Member, wants: Sequence[LeaseRequest]) -> Iterator[tuple[Piece, ...]]:
        """Yield one lease for each reader's request. The learner's limit on pieces is divided among them."""
        if not wants:
            return
        ledger = self._ctx.data.files
        held_by_source = defaultdict[int, list[Piece]](list)
        for held in ledger.held.values():
            for piece in held.pieces.values():
                held_by_source[piece.source].append(piece)
        planners: dict[int, LeasePlanner] = {}
        pieces_left = PIECES_MAX - len(ledger.pieces_of(member.session))
        for index, want in enumerate(wants):
            own = member.data.files[want.key]
            if want.file_samples:
                own.file_samples = want.file_samples
            if own.number not in planners:
                planners[own.number] = self._make_planner(member, own, held_by_source[own.number])
            pieces_max = ceil(pieces_left / (len(wants) - index))
            lease = planners[own.number].lease(want, pieces_max)
            pieces_left -= len(lease)
            yield lease

    def _make_planner(self, member: Member, own: OwnFiles, held: Sequence[Piece]) -> LeasePlanner:
        """Prepare the leases of one source. Near the end of an epoch, take pieces back from offline learners."""
        ctx = self._ctx
        ledger = self._ctx.data.files
        untaken_files = (own.mask & ~ledger.position(own.number).taken).bit_count()
        if untaken_files < own.source.readers:
            for other in self._roster:
                if other.state is MemberState.AWAY:
                    free_files(ctx, other, own.number)
        present = [other for other in self._roster.present() if other is not member]
        others = [files for other in present for files in other.data.files.values() if files.number == own.number]
        learners = 1 + len(present)
        if member.is_founder:
            learners = max(learners, ctx.plan.sites)
        # Learners that have yet to ask probably have as many readers as this one.
        learners_like_this = max(1, learners - len(others))
        readers = sum(files.source.readers for files in others) + learners_like_this * own.source.readers
        salt = zlib.crc32(ctx.config.order_id.encode())
        return LeasePlanner(ledger, own, others, readers, salt, held)

    # ------------------------------------------------------------ identity

    def _register_sources(self, member: Member, message: FilesRequest) -> str | None:
        """Find or add each of a learner's sources. Return the reason if the learner must be refused."""
        if message.number == 1:
            refusal = self._compare_with_founders(member, message.sources)
            if refusal is not None:
                return refusal
        member.data.files = {}
        has_data = bool(self._ctx.data.files.catalog)
        matches = [(source, self._match_scores(source)) for source in message.sources]
        # Sources of one mix may share files, but each needs its own position. So the best matches choose first.
        matches.sort(key=lambda match: max(match[1].values(), default=0), reverse=True)
        for source, scores in matches:
            number = self._register(member, source, scores, should_report=has_data)
            if number is None:
                return (
                    f"learner {member.session.name} would take the run over its limit of {CATALOG_FILES_MAX:,} files "
                    f"or {CATALOG_SOURCES_MAX} sources, counted over all sites; give all sites the same data"
                )
            # In the script's own order, an adopted run would begin with the very files that plain training has read.
            shuffles = source.shuffles or self._ctx.config.adopt == 1
            bits = self._ctx.data.files.bits(number)
            member.data.files[source.key] = OwnFiles(source._replace(shuffles=shuffles), number, bits)
        # Names are hashes, so their count and their sum serve as a checksum of the list of files.
        member.data.identity = frozenset(
            (own.number, len(own.names), sum(own.names), round(own.source.weight, WEIGHT_DECIMALS))
            for own in member.data.files.values()
        )
        return None

    def _compare_with_founders(self, member: Member, sources: Sequence[Source]) -> str | None:
        """Return a refusal if a learner that starts the run lists another number of files than the others.

        At the start, a difference is a mistake. Later, the user may be changing the data site by site.
        """
        if not member.is_founder:
            return None
        count = sum(len(source.names) for source in sources) // NAME_BYTES
        for other in self._roster.present():
            theirs = sum(len(own.names) for own in other.data.files.values())
            if other is not member and len(other.data.files) == len(sources) and theirs != count:
                return (
                    f"learner {member.session.name} streams {count:,} files, but learner {other.session.name} streams "
                    f"{theirs:,}; give all learners the same files, or start a new run with --private-data (or "
                    "shared=False) on all of them"
                )
        return None

    def _register(self, member: Member, source: Source, scores: dict[int, float], *, should_report: bool) -> int | None:
        """Return the number of a source, after adding its new files to the catalog; None if they do not fit."""
        ctx = self._ctx
        ledger = self._ctx.data.files
        names = names_in(source.names)
        assigned = {own.number for own in member.data.files.values()}
        candidates = (scores.keys() & ledger.catalog.keys()) - assigned
        if candidates:
            number = max(sorted(candidates), key=scores.__getitem__)
            bits = ledger.bits(number)
        else:
            number = max(ledger.catalog, default=0) + 1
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
            ctx.write(FileSourceLine(ctx.now_ns, number, joined_names(new), source.probes, forgotten), sync=True)
        return number

    def _match_scores(self, source: Source) -> dict[int, float]:
        """Return the known sources that may be the same as `source`.

        The result maps the number of each such source to the share of files that it has in common with `source`.
        """
        ledger = self._ctx.data.files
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
            if is_match:
                scores[number] = share
        return scores

    def _sources_to_forget(self, new_files: int, kept: int) -> tuple[int, ...] | None:
        """Return the unused sources to drop so that source `kept` can grow by `new_files`; None if it cannot."""
        catalog = self._ctx.data.files.catalog
        sizes = {number: len(source.names) // NAME_BYTES for number, source in catalog.items()}
        sizes[kept] = sizes.get(kept, 0) + new_files
        used = {kept, *(own.number for member in self._roster for own in member.data.files.values())}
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


def _request_fault(message: FilesRequest, number: int) -> str | None:
    """Return how a request breaks the protocol, or None. `number` is the number of the previous request."""
    if message.number < max(1, number):  # Numbers may be skipped, because a crash can lose tape lines.
        return f"it asked for files with number {message.number} after {number}"
    if sum(len(source.names) for source in message.sources) > FILES_MAX * NAME_BYTES:
        return f"it listed more than {FILES_MAX} files"
    for source in message.sources:
        if not source.names or len(set(names_in(source.names))) * NAME_BYTES != len(source.names):
            return "it listed a source without files, or one file twice"
    return None
