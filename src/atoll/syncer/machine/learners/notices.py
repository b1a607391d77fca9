"""Warnings about learners whose work would be wasted, or would harm the model."""

from __future__ import annotations

from collections.abc import Sequence

from atoll.protocol.messages import GREETING, WASTED, Advice
from atoll.protocol.notice_rules import other_weights
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster

SHOWN_MAX = 64


def show_notes(ctx: Context, member: Member, notes: Sequence[tuple[str, str]], shown: set[str], term: int) -> None:
    """Show a learner's new notes. shown: run-wide notes that were already shown. term: that of this syncer."""
    for about, text in notes[member.notes :]:
        if about == GREETING and member.session.generation < term * 2**32:  # an earlier syncer has shown it
            continue
        key = about if about == GREETING else text  # Each greeting names the learner's own folder
        if about == WASTED or (key not in shown and len(shown) < SHOWN_MAX):
            shown.update(() if about == WASTED else (key,))
            ctx.notice(f"learner {member.session.name} reports: {text}", about, (member.session.name,))
    member.notes = max(member.notes, len(notes))


def warn_of_another_base(ctx: Context, roster: Roster, member: Member) -> None:
    """Warn two learners whose frozen parameters differ, because their updates are incompatible."""
    for other in roster.present():
        if not member.base_warned and other_weights(member.frozen, other.frozen):
            member.base_warned = other.base_warned = True
            names = " and ".join(sorted((member.session.name, other.session.name)))
            text = (
                f"learners {names} differ in their frozen parameters, so what one trains does not fit the other; load "
                "the same pretrained model, and give new layers the same seed"
            )
            ctx.notice(text, WASTED, (member.session.name, other.session.name))
            for each in (member, other):
                ctx.send(each.stream, Advice(text))


def warn_of_same_batches(ctx: Context, member: Member, checksum: int, seen: dict[int, str]) -> None:
    """Warn a session that begins with the batches of an earlier one. seen: the learner's name for each checksum."""
    if not checksum or member.batches_compared:
        return
    name = member.session.name
    member.batches_compared = True
    if checksum in seen:
        other = "before its restart" if seen[checksum] == name else f"learner {seen[checksum]}"
        text = (
            f"learner {name} trains on the same batches as {other}, which wastes its work; seed your data with "
            "learner.data_seed after atoll.join, or read your files through atoll.files"
        )
        ctx.notice(text, WASTED, (name, seen[checksum]))
        ctx.send(member.stream, Advice(text))
    elif len(seen) < NAMES_MAX:
        seen[checksum] = name
