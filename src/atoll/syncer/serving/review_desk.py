"""The part of a paused syncer that collects the sites' proposals for `atoll resume --new-recipe` (R53)."""

import asyncio
import time
from contextlib import suppress

from atoll.common.files.bucket import Location, poll_s
from atoll.plan.shares import OUTDATED_SHARE, is_share_outdated
from atoll.protocol.config import LEARNERS_MAX
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.messages import RESTART_FOR_PLAN, Hello, RefusalKind, Refuse
from atoll.protocol.plan import Proposal
from atoll.storage.directory.plan_review import Review, read_asking_review, store_proposal

POLL_S = 0.2
WAIT = Refuse(RefusalKind.PAUSED, "the run is paused until its owner confirms the new plan")


class ReviewDesk:
    """Follows the review in a run's store. Call its methods in the event loop.

    Args:
        run: The store.
        options: The options of the present plan.
        first_seen_ns: When this process first saw each review. It outlives the desk, so that no site restarts twice.
    """

    def __init__(self, run: Location, options: RecipeOptions, first_seen_ns: dict[str, int]) -> None:
        self._run = run
        self._options = options
        self._first_seen_ns = first_seen_ns
        self._review: Review | None = None
        self._stored: dict[str, Proposal] = {}

    @property
    def recipe_options(self) -> RecipeOptions:
        """The options by which a site divides its batch: during a review, those of the next plan."""
        if self._review is None:
            return self._options
        given = self._review.options
        return self._options._replace(learners=given.sites, batch_tokens=given.batch_tokens)

    async def poll(self) -> None:
        """Read the review. If the store fails, keep the last one."""
        with suppress(OSError):
            review = await asyncio.to_thread(read_asking_review, self._run)
            if review is not None and (self._review is None or review.name != self._review.name):
                self._first_seen_ns.setdefault(review.name, time.monotonic_ns())
                self._stored = {}
            self._review = review

    async def follow(self) -> None:
        while True:
            await asyncio.sleep(poll_s(self._run, POLL_S))
            await self.poll()

    async def answer(self, hello: Hello) -> Refuse | None:
        """End an old process, or store the proposal of a new one. Returns None unless a review asks."""
        review = self._review
        if review is None:
            return None
        review_age_ns = time.monotonic_ns() - self._first_seen_ns[review.name]
        is_older_than_review = hello.generation > 0 or hello.age_ns > review_age_ns
        if is_older_than_review:
            return RESTART_FOR_PLAN
        if is_share_outdated(self.recipe_options, hello.recipe.declared):
            return Refuse(RefusalKind.OTHER_PLAN, OUTDATED_SHARE)
        has_room = hello.name in self._stored or len(self._stored) < LEARNERS_MAX
        if has_room and self._stored.get(hello.name) != hello.proposal:
            with suppress(OSError):  # The site asks again in a second.
                await asyncio.to_thread(store_proposal, self._run, review, hello.name, hello.proposal)
                self._stored[hello.name] = hello.proposal
        return WAIT
