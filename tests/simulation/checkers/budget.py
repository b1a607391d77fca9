"""A schedule falls only with a new reading, a budget is spent exactly, and a run has one kind of data (R33, R34)."""

from __future__ import annotations

from collections import Counter
from math import isclose
from typing import TYPE_CHECKING

from atoll.protocol.config import Length, length_in
from atoll.protocol.messages import Reading, SessionId
from atoll.storage.tape.records import (
    FleetLine,
    QuorumLine,
    Record,
    RecoveredLine,
    SessionEndLine,
    SettingsLine,
    SlotLine,
)

if TYPE_CHECKING:
    from simulator.learner import SimLearner
    from tests.simulation.world import World


class Budget:
    """Compares the progress on the tape with the merged tokens and with the learners' own counters."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._config = world.config
        self._data = ""
        self._progress = 0.0
        self._merged: Counter[SessionId] = Counter()
        """Tokens of each open session, summed over the fragments."""
        self._ended = 0.0
        self._length = world.first_plan.length
        self.sites = world.first_plan.sites
        self._counts = {self.sites}
        """Each number of sites that the run has had."""
        self._factors: dict[SessionId, float] = {}
        self._floors = [0.0]
        """Merged share of the budget at each quorum."""
        self._seen: dict[tuple[SessionId, Length, Reading | None, bool], float] = {}

    @property
    def private(self) -> bool:
        return self._data in ("private", "weighted")

    def read(self, record: Record) -> None:
        match record:
            case FleetLine():
                assert self._data in ("", record.data), f"the run's data was {self._data}, and is {record.data}"
                self._data = record.data
                self.sites = record.sites or self._world.first_plan.sites
                self._counts.add(self.sites)
            case SlotLine():
                for merged in record.merged:
                    assert bool(merged.data_weight) == self.private, f"{merged.id} has the wrong kind of weight"
                    self._merged[merged.id.session] += merged.c_tokens
                    if record.adopted not in (None, merged.id.session):
                        self._ended -= merged.c_tokens / self._config.fragments
            case RecoveredLine():
                for outcome in record.returned:
                    self._merged[outcome.id.session] -= outcome.c_tokens
                self._floors = [0.0] * len(self._floors) if record.returned else self._floors
            case SessionEndLine():
                trained = self._merged.pop(record.session, 0) + sum(record.overwritten)
                tokens = trained / self._world.config.fragments
                was_excluded = record.session.name in self._world.checkers.exclusion.ever
                self._ended += min(tokens, record.budget_tokens) if was_excluded else tokens
            case SettingsLine() if record.progress is not None:
                old = self._length
                self._length = self._world.first_plan.with_length(length_in(record.changes)).length
                assert isclose(record.progress * sum(self._length), self._progress * sum(old))
                self._progress = record.progress
                self._floors = [0.0] * len(self._floors)
            case QuorumLine():
                assert self._progress <= record.progress <= 1, f"progress {record.progress} after {self._progress}"
                if self._world.length.tokens:
                    self._check_spent(record)
                if self._world.length.epochs:
                    assert record.progress * self._world.length.epochs <= self.passes() + 1e-6, (
                        "passes count twice (R37)"
                    )
                self._progress = record.progress

    def may_be_complete(self) -> bool:
        """Return whether the learners have really computed the run's epochs or tokens."""
        length = self._world.length
        tokens = sum(learner.machine.ledger.tokens for learner in self._world.sessions)
        return 0 < length.epochs <= self.passes() + 1e-6 or 0 < length.tokens <= tokens

    def passes(self) -> float:
        """Return how often all learners together have really read their loaders."""
        return sum(each.machine.ledger.steps / (each.agent.spec.batches or 1) for each in self._world.sessions)

    def _check_spent(self, line: QuorumLine) -> None:
        config = self._config
        ready = {member.session for member in self._world.checkers.shadow.ready()}
        least = most = self._ended
        for learner in self._world.sessions:
            merged = self._merged[learner.session] / config.fragments
            least += merged
            ledger = learner.machine.ledger
            overwritten = sum(each.overwritten for each in ledger.fragments) / config.fragments
            most += ledger.tokens if learner.session in ready else merged + overwritten
            ready.discard(learner.session)
        if not ready:  # otherwise a rogue peer reports tokens that no learner has computed
            limit = max(self._progress, most / self._length.tokens) + 1e-9
            assert line.progress <= limit, f"progress {line.progress} counts lost work; at most {limit}"
        # A merge counts when its commit is confirmed, which is at most a round after its line was written.
        self._floors.append(min(1.0, least / self._length.tokens))
        if line.slot > config.fragments:
            floor = self._floors[-1 - config.fragments]
            assert line.progress >= floor - 1e-9, f"progress {line.progress}, but {floor} of the budget is merged"

    def passed(self, learner: SimLearner) -> None:
        """Check a learner's progress after a step."""
        self._check_translation(learner)
        machine = learner.machine
        key = learner.session, machine.length, machine._estimate._received_reading, machine.may_lose_work
        before = self._seen.get(key, 0.0)
        self._seen[key] = learner.machine.progress
        assert before <= learner.machine.progress <= 1, f"{learner.session}: progress fell from {before}"

    def _check_translation(self, learner: SimLearner) -> None:
        """A learner's factors follow from the plan, the number of sites, and the batch of its next step."""
        plan = self._world.first_plan
        spec = learner.agent.spec
        received = learner.machine.run_progress
        batches: set[float] = {spec.step_tokens(received.accumulation)}
        if spec.recipe is None:
            batches |= {plan.batch_tokens / sites for sites in self._counts}
        allowed = [min(128, max(1, plan.batch_tokens / batch)) for batch in batches if batch]
        ratio = received.batch_ratio
        assert any(isclose(ratio, k, rel_tol=0.05) for k in allowed), f"{learner.session} has k={ratio} (R46)"
        factor = received.lr_factor
        assert factor <= min(2, max(self._counts)), f"{self.sites} sites train at {factor} times the rate"
        if factor > 1 and learner.machine.length == self._world.length and len(self._counts) == 1:
            assert self._factors.setdefault(learner.session, factor) == factor, f"the rate of {learner.session} moves"
