"""Models that hold token counts in place of tensors.

A fragment's *displacement* is its distance from its anchor. Here it is the number of unmerged tokens: a step adds its
tokens, and applying an update subtracts the tokens that were merged. On the syncer, a version is the number of tokens
merged into it.

Exact counts reveal at once if a weight does not match its delta, if work is merged twice, or if a learner applies
parameters that were never committed.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Protocol

from atoll.learner.machine.events import ApplyMode, ApplyUpdate
from atoll.method.weight_decay import StepDecay
from atoll.protocol.messages import Announce, SessionId
from atoll.syncer.machine.events import ContributionArrived, Merge
from simulator.environment import Environment

OWN_WEIGHTS = 10**15


class SimulatedModel(Protocol):
    """Parameters of one learner."""

    def step(self, tokens: int) -> StepDecay | None:
        """Perform one inner step, and return its weight decay."""

    def capture(self, announce: Announce) -> Any:
        """Return a fragment's contribution."""

    def subtract(self, fragment: int, whole: Any, sent: Any) -> Any:
        """Return the contribution that a later capture adds to an earlier one."""

    def capture_seed(self) -> list[Any]:
        """Return version 0 of every fragment."""

    def copy_anchor(self, fragment: int) -> Any:
        """Return the payload of a fragment's anchor."""

    def apply(self, action: ApplyUpdate, payload: Any) -> None:
        """Apply an update."""

    def revert(self, fragment: int) -> None:
        """Reset a fragment to its anchor."""

    def check(self, fragment: int, tokens: int, *, over: bool) -> None:
        """Assert that theta contains the work of exactly this many tokens."""

    def check_end(self) -> None:
        """Assert that theta equals the final version."""


class Merger(Protocol):
    """Arithmetic of the syncer. A *state* is one version of a fragment, and never changes."""

    def state_of(self, fragment: int, payload: Any, loaded: Any = None) -> Any:
        """Return the state with these published values, and the momentum of `loaded`, if any."""

    def measured(self, found: ContributionArrived, payload: Any) -> ContributionArrived:
        """Return the arrival event with the fields that depend on the payload, such as the sketch, filled in."""

    def merge(self, action: Merge, state: Any, payloads: list[Any], announces: list[Announce]) -> Any:
        """Return the state after a merge."""

    def payload(self, state: Any) -> Any:
        """Return the values that learners receive."""

    def hash(self, state: Any) -> str:
        """Return the hash of the payload."""


class FakeModel:
    """Represents displacements as token counts, and each anchor as the token count of its version."""

    def __init__(self, world: Environment, session: SessionId) -> None:
        fragments = world.config.fragments
        self.displacement = [OWN_WEIGHTS] * fragments
        """Unmerged tokens of each fragment.

        OWN_WEIGHTS marks the initial weights, which no contribution may contain.
        """
        self.rounding = [False] * fragments
        """For each fragment, whether its displacement contains a rounding error from encoding a contribution."""
        self.anchors: list[int | None] = [None] * fragments
        self._sent = [0] * fragments

    def step(self, tokens: int) -> None:
        assert None not in self.anchors, "a learner trained before it had all first parameters"
        self.displacement = [unmerged + tokens for unmerged in self.displacement]

    def capture(self, announce: Announce) -> int:
        assert self.displacement[announce.fragment] == announce.c_tokens, "the weight does not match the delta"
        self._sent[announce.fragment] = announce.c_tokens
        self.rounding[announce.fragment] = True
        return announce.c_tokens

    def subtract(self, fragment: int, whole: Any, sent: Any) -> Any:
        return whole - sent

    def copy_anchor(self, fragment: int) -> int | None:
        return self.anchors[fragment]

    def capture_seed(self) -> list[Any]:
        assert set(self.displacement) <= {0, OWN_WEIGHTS}, "version 0 must come from an untrained learner"
        return [0] * len(self.displacement)

    def apply(self, action: ApplyUpdate, payload: Any) -> None:
        fragment = action.fragment
        self.anchors[fragment] = payload
        if action.mode in (ApplyMode.ADOPT, ApplyMode.OVERWRITE):
            self.displacement[fragment] = 0
            self.rounding[fragment] = False
        elif action.subtract_sent:
            self.displacement[fragment] -= self._sent[fragment]
        assert self.displacement[fragment] >= 0, "subtracted more work than there was"

    def revert(self, fragment: int) -> None:
        self.displacement[fragment] = 0
        self.rounding[fragment] = False

    def check(self, fragment: int, tokens: int, *, over: bool) -> None:
        if not over and self.anchors[fragment] is not None:
            found = self.displacement[fragment]
            assert found == tokens, f"theta holds {found} tokens of fragment {fragment}, the ledger says {tokens}"

    def check_end(self) -> None:
        assert not any(self.displacement), "theta is not the final version"
        assert not any(self.rounding), "rounding of the codec is left in theta"


class FakeMerger:
    """Represents Theta of a fragment as the number of tokens merged into it."""

    def __init__(self, world: Environment) -> None:
        self._world = world

    def state_of(self, fragment: int, payload: Any, loaded: Any = None) -> int:
        return int(payload)

    def measured(self, found: ContributionArrived, payload: Any) -> ContributionArrived:
        return replace(found, sketch=self._world.sketch_of(found.id))

    def merge(self, action: Merge, state: int, payloads: list[int], announces: list[Announce]) -> int:
        assert all(weighted.weight > 0 and 0 < weighted.clip <= 1 for weighted in action.inputs)
        return state + sum(payloads)

    def payload(self, state: int) -> int:
        return state

    def hash(self, state: int) -> str:
        return str(state)
