"""Learners wait only where they may."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from atoll.learner.machine.offline import RETURN_TIMEOUTS
from atoll.protocol.messages import Announce, RefusalKind, SessionId
from atoll.storage.tape.records import MemberLine
from atoll.storage.tape.states import MemberState
from simulator.agent import SimAgent
from simulator.specs import S

if TYPE_CHECKING:
    from simulator.learner import SimLearner
    from tests.simulation.checkers.tape import Tape
    from tests.simulation.world import World

LAST_WAIT_NS = 60 * S


def check_that_waits_end(world: World) -> None:
    """R9: when the run ends, its members and spares stop waiting. Only sites that are away wait for their timeout."""
    last_moves = {line.session: line for line in world.records(MemberLine)}
    present = {session for session, line in last_moves.items() if line.before != MemberState.AWAY}
    agents = [agent for agent in world.agents.values() if agent.stream is not None]
    connected = [agent for agent in agents if agent.session in present or agent.refusals[-1:] == [RefusalKind.SPARE]]
    until_ns = world.clock.now_ns + LAST_WAIT_NS + RETURN_TIMEOUTS * world.config.liveness_timeout_ns

    def waiting() -> list[str]:
        return [each.name for each in connected if each.alive and (each.learner is None or each.learner.alive)]

    if waiting():
        world.syncer.exit()
    while waiting() and world.clock.now_ns < until_ns and world.clock.run_next():
        pass
    assert not waiting(), f"{waiting()} still wait after the end of the run (R9): {world.why_pending()}"


class Waits:
    """Checks each capture, step and wait of each learner."""

    def __init__(self, world: World, tape: Tape) -> None:
        self._world = world
        self._tape = tape
        self._captured: dict[SessionId, dict[int, Announce]] = {}
        """Per session and fragment, the newest capture."""
        self._batches: dict[SessionId, set[int]] = {}
        """The tokens of each session's steps. Only an elastic one has several values."""
        self._seq: dict[SessionId, int] = {}

    def captured(self, learner: SimLearner, announce: Announce) -> None:
        """R2, R6, R7: the anchor is what it holds, one per fragment is unsettled, slots serve their fragment."""
        session = learner.session
        fragment = announce.fragment
        config = self._world.config
        assert announce.seq == self._seq.get(session, 0) + 1, f"{session}: seq {announce.seq} out of turn"
        self._seq[session] = announce.seq
        assert tuple(announce.anchor) == learner.held[fragment], (
            f"{session} fragment {fragment}: the delta is against {learner.held[fragment]}, "
            f"not {tuple(announce.anchor)}"
        )
        assert announce.slot % config.fragments == fragment, f"slot {announce.slot} does not serve fragment {fragment}"
        assert announce.own_step == learner.machine.ledger.steps
        assert 1 <= announce.c_steps <= announce.own_step
        batches = self._batches[session]
        is_plausible = min(batches) <= announce.c_tokens / announce.c_steps <= max(batches)
        assert is_plausible, f"{session}: {announce.c_steps} steps weigh {announce.c_tokens}"
        mine = self._captured.setdefault(session, {})
        before = mine.get(fragment)
        assert before is None or self._settled(learner, before), (
            f"{session} fragment {fragment}: two are unsettled (R6)"
        )
        mine[fragment] = announce

    def _settled(self, learner: SimLearner, announce: Announce) -> bool:
        """It has an outcome, or an update that contains it was taken."""
        return (learner.session, announce.seq) in self._tape.fated or self._taken(learner, announce)

    def _taken(self, learner: SimLearner, announce: Announce) -> bool:
        found = self._tape.merged_in.get((learner.session, announce.seq))
        return found is not None and learner.held[announce.fragment][1] >= found[1]

    def steps(self, learner: SimLearner) -> None:
        """A step is about to be booked: first parameters are there, the run is not over, and no lock is overrun."""
        self._batches.setdefault(learner.session, set()).add(learner.step_tokens)
        assert not learner.machine.over, "a step after the end"
        published = self._world.syncer.published
        for fragment, held in enumerate(learner.held):
            assert held >= (1, 0), f"{learner.session} trains without parameters of fragment {fragment}"
            assert held <= tuple(published[fragment].version), "parameters that were never committed"

    def begins(self, learner: SimLearner) -> None:
        """R22: one that knows of the end begins no step that counts; in the lock modes up to `overlap` more."""
        ending = (
            learner.machine._final_round.last_slot is not None
            and learner.machine.counts_steps
            and not self._world.config.locked
        )
        assert not ending, f"{learner.session} begins a step and knows that the run is ending"

    def passed(self, learner: SimLearner) -> None:
        """R9: in decoupled an update is taken at the first boundary after it arrived."""
        if not self._world.config.locked and learner.alive:
            back = [own.arrived for own in learner.machine.fragments if own.arrived is not None and not own.is_copying]
            assert not back, f"{learner.session} holds updates back: {back}"

    def waits(self, learner: SimLearner, cause: str) -> None:
        """R9: a training thread waits in seven places."""
        core = learner.machine
        config = self._world.config
        if cause == "parameters":
            assert core.ledger.steps == 0, f"{learner.session} waits for parameters in the middle of its session"
        elif cause == "start":
            assert self._world.first_plan.sites > 1, f"{learner.session} waits for others, and none are expected"
        elif cause == "lock":
            assert config.locked, f"{learner.session} waits for others in decoupled mode"
            knows = cast("SimAgent", learner.agent).stream is None and not cast("SimAgent", learner.agent).unread
            assert not knows, f"{learner.session} waits for others and has no stream"
            mine = self._captured.get(learner.session, {}).values()
            due = [a for a in mine if a.own_step + config.overlap <= core.ledger.steps]
            assert any(not self._taken(learner, a) for a in due), f"{learner.session} waits and nothing is due"
        elif cause == "pause":
            assert self._world.syncer.was_paused, f"{learner.session} waits, and nobody has paused the run"
        elif cause == "budget":
            assert core.progress == 1, f"{learner.session} waits for the end at {core.progress}"
        elif cause == "shutdown":
            assert learner.terminated, f"{learner.session} shuts down, and nobody asked it to"
        else:
            assert cause == "finish", f"{learner.session} waits for {cause}"
            slots = self._world.syncer.core.slots
            assert slots.closed >= slots.last, f"{learner.session} waits in the finish while slots go on"
