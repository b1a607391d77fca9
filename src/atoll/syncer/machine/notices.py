"""Warnings about learners whose work would be wasted, or would harm the model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from atoll.protocol.messages import WASTED, Advice
from atoll.protocol.notice_rules import LOSS_JUMP_MIN, is_idle, other_weights, same_order
from atoll.syncer.machine.context import Context

if TYPE_CHECKING:
    from atoll.syncer.machine.members import Member, Roster


SHOWN_MAX = 64


def show_notes(ctx: Context, member: Member, notes: Sequence[tuple[str, str]], shown: set[str]) -> None:
    """Show a learner's new notes. shown: texts that hold for the whole run, and so appear only once."""
    for about, text in notes[member.notes :]:
        if about == WASTED or (text not in shown and len(shown) < SHOWN_MAX):
            shown.update(() if about == WASTED else (text,))
            ctx.notice(f"learner {member.session.name} reports: {text}", about)
    member.notes = max(member.notes, len(notes))


def warn_of_loss_jumps(ctx: Context, roster: Roster, member: Member, ratio: float) -> None:
    """Warn once per session if updates raise a learner's loss by `ratio`, although the data is declared as shared."""
    if ratio < LOSS_JUMP_MIN or member.jumps_warned or ctx.fleet.data != "shared" or len(roster.ready()) < 2:
        return
    if ctx.fleet.excluded:  # the cause is known
        return
    member.jumps_warned = True
    text = (
        f"the loss of learner {member.session.name} jumps by {ratio - 1:.0%} after each update, so its data probably "
        "differs from the others'. If each site has its own data, start a new run with --private-data (or "
        "shared=False) on all sites; otherwise the model neglects the data of weaker machines"
    )
    ctx.notice(text, WASTED)
    ctx.send(member.stream, Advice(text))


def warn_of_same_data(ctx: Context, roster: Roster, member: Member) -> None:
    """Warn two learners that read the same batches in the same order: half of their work is for nothing."""
    for other in roster.present():
        is_new = not member.alike_warned and other.session.name != member.session.name
        if is_new and same_order(member.batches, other.batches):
            member.alike_warned = other.alike_warned = True
            _tell_both(
                ctx,
                member,
                other,
                "read the same batches in the same order, so half of their work is wasted; use "
                "learner.batches(loader) with a loader that shuffles, or shuffle with learner.data_seed",
            )


def warn_of_another_base(ctx: Context, roster: Roster, member: Member) -> None:
    """Warn two learners whose frozen parameters differ: what one has trained does not fit the other."""
    for other in roster.present():
        if not member.base_warned and other_weights(member.frozen, other.frozen):
            member.base_warned = other.base_warned = True
            _tell_both(
                ctx,
                member,
                other,
                "differ in their frozen parameters, so what one trains does not fit the other; load the same "
                "pretrained model, and give new layers the same seed",
            )


def warn_of_idle(ctx: Context, member: Member, norm: float, others: Sequence[float]) -> None:
    """Warn a learner whose work has hardly changed the model for two rounds. others: norms of the same merge."""
    member.idle_merges = member.idle_merges + 1 if is_idle(norm, others) else 0
    if member.idle_merges == 2 * ctx.config.fragments:
        text = (
            f"the work of learner {member.session.name} hardly changes the model, so it is wasted; check that its "
            "learning rate is not 0 (a schedule may have ended) and that its optimizer steps after each backward()"
        )
        ctx.notice(text, WASTED)
        ctx.send(member.stream, Advice(text))


def _tell_both(ctx: Context, member: Member, other: Member, what: str) -> None:
    text = f"learners {' and '.join(sorted((member.session.name, other.session.name)))} {what}"
    ctx.notice(text, WASTED)
    for each in (member, other):
        ctx.send(each.stream, Advice(text))
