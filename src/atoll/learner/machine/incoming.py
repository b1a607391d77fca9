"""Updates and outcomes from the syncer, applied at step boundaries.

An update can arrive in the middle of a step, or while its fragment is being copied, so both wait here until `apply`.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from atoll.learner.machine.events import KEEP, ApplyUpdate, Free, LearnerAction, Revert
from atoll.learner.machine.fragment_state import LearnerFragment, PendingUpdate
from atoll.learner.machine.outgoing import OutgoingContributions
from atoll.learner.machine.slot_forecast import Forecast
from atoll.protocol.agent_messages import UpdateArrived
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Outcome

DAMPED_FROM = 1 / 8
DAMPED_TO = 1 / 2
"""Range of update delays in which the rebase is damped, as fractions of the contribution's steps."""


class IncomingUpdates:
    """Updates of one session. act: receives actions. async_copies: `applied` is called later; otherwise at once."""

    def __init__(
        self,
        config: RunConfig,
        fragments: list[LearnerFragment],
        generation: int,
        outgoing: OutgoingContributions,
        forecast: Forecast,
        act: Callable[[LearnerAction], None],
        *,
        async_copies: bool,
    ) -> None:
        self._config = config
        self._fragments = fragments
        self._generation = generation
        self._outgoing = outgoing
        self._forecast = forecast
        self._act = act
        self._async_copies = async_copies
        self._outcomes: list[Outcome] = []
        self.idle_since = 0
        """Newest closed slot at the time when a contribution was last settled."""

    def receive(self, update: UpdateArrived) -> None:
        """Keep only the newest downloaded update of a fragment."""
        inbox = self._fragments[update.fragment].arrive(update)
        if inbox is not None:
            self._act(Free(inbox))

    def receive_outcome(self, outcome: Outcome) -> None:
        """Keep the outcome for the next boundary: the current step is not counted yet, and a revert would drop its
        work."""
        self._outcomes.append(outcome)

    def apply(self, state: str, now_ns: int, needed: Container[int] = ()) -> None:
        """Apply everything that may be applied at this boundary.

        state: the learner's. needed: fragments whose newest values the syncer has asked for, so that they cannot wait.
        """
        outcomes = self._outcomes
        self._outcomes = []
        for outcome in outcomes:
            if self._fragments[outcome.fragment].copying:
                self._outcomes.append(outcome)
            else:
                self._apply_outcome(outcome)
        for fragment, own in enumerate(self._fragments):
            if own.arrived is None or own.copying:
                continue
            if state != "training" or fragment in needed or not self._held_back(own):
                update = own.arrived
                own.arrived = None
                self._begin(fragment, own, update, joining=state == "joining", now_ns=now_ns)

    def _apply_outcome(self, outcome: Outcome) -> None:
        """Return missed work to the learner's local work. If the work was refused, reset the fragment to its anchor."""
        own = self._fragments[outcome.fragment]
        unsettled = own.unsettled
        if unsettled is None or unsettled.seq != outcome.seq:
            return
        own.not_merged(outcome.slot, missed=outcome.outcome == "missed")
        self.idle_since = self._forecast.closed
        if outcome.outcome == "missed":
            own.ledger.missed()
            if not unsettled.probe:
                self._forecast.missed(outcome.reason.code)
        elif own.ledger.refused():
            self._act(Revert(outcome.fragment))

    def _held_back(self, own: LearnerFragment) -> bool:
        """Whether the update must wait: the synchronous modes apply it exactly `overlap` steps after the capture."""
        unsettled = own.unsettled
        return self._config.locked and unsettled is not None and not self._outgoing.older_than_overlap(unsettled)

    def _begin(self, fragment: int, own: LearnerFragment, update: UpdateArrived, *, joining: bool, now_ns: int) -> None:
        """Start applying an update, unless the anchor is as new."""
        if update.slot > self._forecast.closed:
            self._forecast.receive_slot(update.slot, self._forecast.interval_ns, now_ns)
        if not own.is_newer(update):
            self._act(Free(update.inbox))
            return
        first = own.anchor is None or joining
        contains = not first and own.contains_unsettled(update, self._generation)
        how = "adopt" if first else "damped" if contains and self._is_delayed(own) else self._config.apply
        own.applying = PendingUpdate(update, how, contains)
        self._act(ApplyUpdate(fragment, update.version, update.inbox, own.applying.how, contains, update.exact))
        if not self._async_copies:
            self.applied(fragment)

    def _is_delayed(self, own: LearnerFragment) -> bool:
        """Whether the learner trained so long while it waited that it should keep only half of that change (R7).

        Those steps partly repeat what the update brings, and the sum would overshoot (benchmarks/trials.md). After
        a much longer wait, such as an outage, they are mostly new work.
        """
        assert own.unsettled is not None
        config = self._config
        steps = own.ledger.local_steps
        sent_steps = own.unsettled.announce.c_steps
        late = config.apply == "rebase" and not config.locked and steps > config.overlap
        return late and DAMPED_FROM * sent_steps <= steps <= DAMPED_TO * sent_steps

    def applied(self, fragment: int) -> None:
        """Record that the update is in the model: it is the fragment's anchor now."""
        own = self._fragments[fragment]
        assert own.applying is not None
        applying = own.applying
        own.applying = None
        update = applying.update
        contains = applying.contains
        self._act(Free(update.inbox))
        if applying.how == "adopt":
            own.anchor = update.version
            return
        own.ledger.apply(contains_in_flight=contains, overwrite=applying.how == "overwrite")
        own.ledger.local_decay *= KEEP.get(applying.how, 0.0)
        own.applied(update, contains=contains)
        if contains:
            self.idle_since = self._forecast.closed
            self._forecast.merged()
