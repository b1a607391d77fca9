"""Keeps the sites' total batch near the recipe's, however many come (R46). plan/shares.py has the arithmetic.

The number of shares rises as soon as a further site joins. It falls only once fewer sites have been present for
ABSENCE_NS, so a restart changes nothing. A site for which no share is left is a *spare*: it is refused, and asks again.
"""

from collections.abc import Sequence
from typing import NamedTuple

from atoll.plan.shares import NEAR_FACTOR, Share, best_batch, running_batch, share_of
from atoll.plan.site_changes import divides_epochs, should_divide_again
from atoll.protocol.config import SECOND_NS
from atoll.protocol.messages import Hello, RefusalKind, Refuse
from atoll.protocol.recipe import Recipe
from atoll.storage.tape.records import SITE_CHANGES
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster
from atoll.syncer.machine.learners.translations import own_batch_of

ABSENCE_NS = 600 * SECOND_NS
"""An absence is long after this time. Restarting a large site takes minutes."""
SPARE_WAIT_NS = 10 * SECOND_NS
"""Time within which a spare asks again. It does so every second, but a distant one connects slowly."""
LAST_RESTART_PROGRESS = 0.9
"""No site restarts after this progress, because the run might end before the site is back."""


class _RunPhase(NamedTuple):
    """What the run's state means for the shares."""

    has_trained: bool = False
    allows_restarts: bool = True
    is_recovering: bool = False
    """Whether the syncer has lost its model. Restarts wait, because a site may hold the only copy (R12)."""


class _Shortage(NamedTuple):
    """A period in which the run has had more shares than sites."""

    since_ns: int
    most_sites: int


class Shares:
    """Decides the number of shares, each site's batch, and which sites restart or wait."""

    def __init__(self, ctx: Context, roster: Roster, fleet: Fleet) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fleet = fleet
        self._phase = _RunPhase()
        self._shortage: _Shortage | None = None
        self._reviewed_changes = -1
        self._spares: dict[str, int] = {}
        """Time until which each spare is expected to ask again, by name."""

    @property
    def next_count(self) -> int:
        """The number of shares after a further site has joined.

        A session from before the syncer's restart does not count until it connects, because its site may be asking.
        """
        connected = [member for member in self._holders() if member.stream is not None]
        return max(self._ctx.sites, len(connected) + 1) if self._follows_fleet else self._ctx.sites

    @property
    def micro_count(self) -> int:
        """The number of shares for which sites choose their micro-batch; 0 if that follows the fleet too.

        A stream that is divided by batches must have one micro-batch for the whole run. Only the first step shows
        whether the run has such a stream.
        """
        has_such_stream = any(source.layout is not None for source in self._ctx.data.datasets())
        return self._ctx.plan.sites if has_such_stream or not self._phase.has_trained else 0

    @property
    def _follows_fleet(self) -> bool:
        ctx = self._ctx
        return ctx.plan.batch_tokens > 0 or (divides_epochs(ctx.config, ctx.plan) and not ctx.fleet.private)

    def _holders(self) -> list[Member]:
        """Return the sites that have a share, oldest first."""
        members = [member for member in self._roster.present() if not self._roster.is_excluded(member)]
        return sorted(members, key=lambda member: member.session.generation)

    def _share(self, count: int) -> Share:
        return share_of(self._ctx.plan.batch_tokens, count, self.micro_count)

    # ------------------------------------------------------------ spares

    def refusal(self, hello: Hello) -> Refuse | None:
        """Return why a learner must wait as a spare, or None if it may have a new session."""
        others = [
            member
            for member in self._roster.returning()
            if member.session.name != hello.name and not self._roster.is_excluded(member)
        ]
        ratio = self._excess(others, hello.recipe)
        if ratio is None:
            self.dismiss(hello.name)
            return None
        # A restarted syncer knows a site's recipe only once that site has connected.
        known_recipes = [member.setup.recipe for member in others if member.setup.model_settings is not None]
        can_all_follow = all(map(_can_follow, [hello.recipe, *known_recipes]))
        remedy = "use a smaller micro-batch or fewer data-parallel ranks"
        if not can_all_follow:
            remedy = "state the batch in `join`, and pass elastic=True there or start all sites with `atoll run`"
        text = (
            f"learner {hello.name} is a spare until another site leaves, because the sites' batches would add up to "
            f"{ratio:.2g} times the recipe's; for smaller shares, {remedy}"
        )
        self._record_spare(hello.name, text)
        return Refuse(RefusalKind.SPARE, text)

    def _record_spare(self, name: str, text: str) -> None:
        if name not in self._spares:
            if len(self._spares) >= NAMES_MAX:
                return
            self._ctx.notice(text, SITE_CHANGES)
        self._spares[name] = self._ctx.now_ns + SPARE_WAIT_NS

    def dismiss(self, name: str) -> None:
        """Stop expecting a learner as a spare, because it has got another answer."""
        self._spares.pop(name, None)

    @property
    def spares_until_ns(self) -> int:
        """Time until which a spare may still ask. A syncer that exits before then cannot tell it of the run's end."""
        return max(self._spares.values(), default=0)

    def _excess(self, members: Sequence[Member], newcomer: Recipe | None = None) -> float | None:
        """Return the sites' total batch relative to the recipe's, or None if they may all train."""
        plan = self._ctx.plan
        sites = [(member.setup.recipe, member.batch_tokens) for member in members]
        if newcomer is not None:
            sites.append((newcomer, 0.0))
        if not plan.batch_tokens or len(sites) <= plan.sites:  # The owner has asked for that many.
            return None
        share = self._share(max(self._ctx.sites, len(sites)))
        total_tokens = sum(self._planned_tokens(recipe, measured, share) for recipe, measured in sites)
        ratio = total_tokens / plan.batch_tokens
        return ratio if ratio > NEAR_FACTOR else None

    def _planned_tokens(self, recipe: Recipe, measured_tokens: float, share: Share) -> float:
        """Return a site's batch once it has followed this share as far as it can."""
        if recipe.choice is None:
            return recipe.own_batch.tokens or measured_tokens or share.tokens
        follow = best_batch if self._may_restart(recipe) else running_batch
        return follow(recipe.choice, share).tokens

    def _may_restart(self, recipe: Recipe) -> bool:
        return recipe.can_restart and self._phase.allows_restarts

    # ------------------------------------------------------------ changes

    def advance(self, steps: int, progress: float, *, is_recovering: bool) -> list[Member]:
        """Follow the fleet at this position of the run. Return the learners that must be told of a change."""
        phase = _RunPhase(
            has_trained=steps > 0, allows_restarts=progress < LAST_RESTART_PROGRESS, is_recovering=is_recovering
        )
        deadline_ns = self.next_deadline_ns()
        is_due = deadline_ns is not None and self._ctx.now_ns >= deadline_ns
        if phase == self._phase and self._roster.changes == self._reviewed_changes and not is_due:
            return []
        self._phase = phase
        self._reviewed_changes = self._roster.changes
        if not self._follows_fleet:
            self._shortage = None
            return []
        holders = self._holders()
        surplus = self._take_surplus(holders)
        has_new_count = self._follow_count(len(holders))
        others = [member for member in self._roster.present() if not any(member is other for other in surplus)]
        changed = [member for member in others if self._follow(member) or has_new_count]
        return [*changed, *surplus]

    def next_deadline_ns(self) -> int | None:
        """Return when the absent sites lose their shares."""
        return None if self._shortage is None else self._shortage.since_ns + ABSENCE_NS

    def _take_surplus(self, holders: list[Member]) -> list[Member]:
        """Remove the newest sites, and restart them as spares, if a site that they have replaced is back."""
        surplus = []
        while self._excess(holders) is not None:
            recipe = holders[-1].setup.recipe
            if recipe.choice is None or not self._may_restart(recipe):
                break
            holders[-1].setup.must_restart = not self._phase.is_recovering
            surplus.append(holders.pop())
        return surplus

    def _follow_count(self, sites: int) -> bool:
        """Adapt the number of shares to the number of sites, and return whether it has changed."""
        before = self._ctx.sites
        is_short = 0 < sites < before and self._phase.has_trained
        if not is_short:
            self._shortage = None
            count = max(before, sites)
        else:
            count = self._count_in_shortage(sites)
        if count == before:
            return False
        self._fleet.divide(count)
        self._ctx.notice(self._describe(count, before), SITE_CHANGES)
        return True

    def _count_in_shortage(self, sites: int) -> int:
        now_ns = self._ctx.now_ns
        shortage = self._shortage or _Shortage(now_ns, sites)
        most_sites = max(shortage.most_sites, sites)
        if now_ns < shortage.since_ns + ABSENCE_NS:
            self._shortage = shortage._replace(most_sites=most_sites)
            return self._ctx.sites
        self._shortage = _Shortage(now_ns, sites) if sites < most_sites else None
        return most_sites

    def _describe(self, count: int, before: int) -> str:
        batch_tokens = self._ctx.plan.batch_tokens
        text = f"the run has {'grown' if count > before else 'shrunk'} from {before} to {count} sites"
        return f"{text}; each aims at {batch_tokens / count:,.0f} tokens per step" if batch_tokens else text

    def _follow(self, member: Member) -> bool:
        """Give a learner its batch, or tell it to restart. Return whether anything has changed."""
        setup = member.setup
        before = (setup.elastic_batch, setup.must_restart)
        choice = setup.recipe.choice
        if choice is None:
            gains = should_divide_again(self._ctx.live_config, self._ctx.plan, own_batch_of(member), self._ctx.sites)
        else:
            share = self._share(self._ctx.sites)
            running = running_batch(choice, share)
            gains = best_batch(choice, share) != running
            if choice.is_elastic:
                member.change_batch(running)
        # An excluded site holds no share. Each new process would count itself as a further site, and restart again.
        must_stay = self._phase.is_recovering or self._roster.is_excluded(member)
        setup.must_restart = gains and self._may_restart(setup.recipe) and not must_stay
        return (setup.elastic_batch, setup.must_restart) != before


def _can_follow(recipe: Recipe) -> bool:
    return recipe.choice is not None and (recipe.choice.is_elastic or recipe.can_restart)
