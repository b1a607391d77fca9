"""A simulated run with faults."""

from __future__ import annotations

import functools
import random
import zlib
from collections.abc import Callable
from dataclasses import replace
from math import sqrt

import numpy as np

from atoll.protocol.messages import (
    AnchorQuery,
    AnchorRequest,
    Anchors,
    Announce,
    ContributionId,
    LearnerMessage,
    SessionId,
    SyncerMessage,
)
from atoll.protocol.reasons import ReasonCode
from atoll.protocol.site_link.agent_messages import AnchorOffered
from atoll.storage.tape.records import SlotLine
from atoll.syncer.machine.events import CommitDone, PauseRequested, SettingsRequested, StopRequested, SyncerEvent
from atoll.tensors.sketches import SKETCH_VALUES
from simulator.agent import SimAgent
from simulator.learner import SimLearner
from simulator.links import Bulk, Line, Rate
from simulator.specs import MS, S
from simulator.standbys import OPERATOR_NS, SimStandbys
from tests.simulation.checkers.healing import Healing
from tests.simulation.checkers.spending import check_pause, check_spending
from tests.simulation.checkers.waits import check_that_waits_end
from tests.simulation.coverage import Coverage
from tests.simulation.plan import CHANGES, SYNCER_FAULTS, Fault, Plan
from tests.simulation.random_plans import LOSSES, STAGES
from tests.simulation.rogue_peers import LIES, STRANGERS, Rogue, Stranger
from tests.simulation.stages import Owner, for_training
from tests.simulation.world import World

FRAGMENTS_PER_S = 20
"""What a thin link is a share of, where the learner's own link has no limit."""
KEEP_ALIVE_NS = 5 * S
BUSY_SLOTS = ("grace", "final")
BURSTS = 0.1
"""Share of norms that are as large as all were once, after they have fallen (R25)."""


@functools.cache
def sketch(name: str, *, sound: bool) -> bytes:
    """Return a learner's own noise, plus as much of a common signal if it is sound."""
    signal, noise = (
        np.random.default_rng(seed).standard_normal(SKETCH_VALUES) for seed in (0, zlib.crc32(name.encode()))
    )
    return (sound * signal + noise).astype(np.float32).tobytes()


class NoProgress(Exception):
    """Liveness: a healed run does not end."""


class FaultWorld(World):
    """Runs a plan."""

    def __init__(self, plan: Plan, coverage: Coverage | None = None) -> None:
        self.plan = plan
        self.coverage = coverage if coverage is not None else Coverage()
        self.struck: list[Fault] = []
        """Faults that found something to break."""
        self.disturbed: dict[str, int] = {}
        """Learner (empty: the syncer) -> when a fault last touched it, its end included."""
        self.strangers: list[Stranger] = []
        self._chance = random.Random(f"faults/{plan.seed}")
        self._healing = Healing(self)
        self._owner = Owner(self, random.Random(f"owner/{plan.seed}"), lambda saved: saved.name not in self._damaged)
        self._joined = 0
        self._armed: list[Fault] = []
        self._undo: dict[int, Callable[[], None]] = {}
        self._undone = 0
        self._asked = 0
        self._damaged: set[str] = set()
        self._lying: dict[str, float] = {}
        self._liars: set[str] = set()
        self._connected_ns: dict[SessionId, int] = {}
        self._disagreeing: list[str] = []
        self._has_sketches = any(fault.kind == "disagrees" for fault in plan.faults)
        settings = dict(plan.settings)
        super().__init__(
            seed=plan.seed,
            learners=plan.learners,
            expected=settings.pop("learners", None),
            sites=plan.sites,
            fragment_values=plan.fragment_values,
            dataset_rows=plan.dataset_rows,
            merge_ns=plan.merge_ns,
            commit_ns=plan.commit_ns,
            learners_max=plan.learners_max,
            memory=plan.memory,
            shards=plan.shards,
            shard_link_ns=plan.shard_link_ns,
            linger_ns=plan.linger_ns,
            lossy=plan.lossy,
            **settings,
        )
        self.syncer.standbys = SimStandbys(self, self.syncer, plan.standbys) if plan.standbys else None
        for fault in plan.faults:
            self.at(fault.at_ns, lambda fault=fault: self._arm(fault))
        if plan.heal_at_ns:
            self.at(plan.heal_at_ns, self._heal)

    def run_plan(self) -> None:
        """To its end. AssertionError: safety. NoProgress: liveness. Anything else: a crash."""
        while not self.syncer.over:
            if self._is_beyond_help():
                return
            if self.clock.now_ns > self._healing.stride_max * self.plan.limit_ns or not self.clock.run_next():
                raise NoProgress(self.why_pending())
            self._healing.check()
        if self.syncer.alive:  # otherwise it died while it recorded the run's end
            self.checkers.check_end()
        if self.plan.outages_only:
            check_spending(self)
        self.coverage.ended(self)
        if self.syncer.alive:
            check_that_waits_end(self)

    # ------------------------------------------------------------ what chance may spoil

    def fault_of(self, announce: Announce) -> tuple[bool, bool, float]:
        steps = announce.c_steps
        long = self.config.norm_steps_max
        spread = (0.9, 1.1) if self._has_sketches else (0.5, 2.0)  # a learner recovers only with a normal length
        usual = self._chance.uniform(*spread) * (sqrt(steps) if steps <= long else steps / sqrt(long))
        rise = self.plan.norms_rise
        late = bool(rise) and self.syncer.core.slots.progress.done > 0.5
        if late and (rise > 1 or self._chance.random() >= BURSTS):
            usual *= rise
        is_sound = self._chance.random() >= self.plan.bad_share
        if not is_sound or (late and rise > 1):
            self._healing.spoiled_ns = self.clock.now_ns
        if is_sound:
            return True, True, usual
        return self._chance.choice(
            ((False, False, 0.0), (False, True, usual), (True, False, 0.0), (True, True, 1e6 * usual))
        )

    def sketch_of(self, key: ContributionId) -> bytes:
        name = key.session.name
        return sketch(name, sound=name not in self._disagreeing) if self._has_sketches else b""

    def merge_is_finite(self) -> bool:
        return self._chance.random() >= self.plan.bad_share / 4

    def download_is_whole(self) -> bool:
        return self._chance.random() >= self.plan.bad_share / 4

    def calm_from(self, name: str) -> int | None:
        """After its last fault and after the healing; never where contributions are spoilt by chance."""
        if self.plan.bad_share or self.plan.learners_max or self.plan.norms_rise:
            return None
        return max(self.plan.heal_at_ns, self.disturbed.get(name, 0) + self.config.liveness_timeout_ns)

    def was_disturbed(self, name: str) -> bool:
        return bool(self.plan.bad_share) or name in self.disturbed or "" in self.disturbed

    # ------------------------------------------------------------ faults

    def after_syncer(self, event: SyncerEvent) -> None:
        super().after_syncer(event)
        if isinstance(event, CommitDone) and isinstance(event.record, SlotLine) and event.record.merged:
            self._healing.merged()
        if self._armed:
            states = self.slot_states()
            for fault in [f for f in self._armed if f.when in states]:
                self._armed.remove(fault)
                self.clock.call_after(0, lambda fault=fault: self._strike(fault))

    def slot_states(self) -> set[str]:
        """States that slots are in now, or that the run is finished."""
        core = self.syncer.core
        states = {str(slot.state) for slot in core.slots.live.values()}
        states |= {"recovering"} if core.fragments.lost else set()
        states |= {"saving"} if core._checkpoints._saving else set()
        states |= {"stalled"} if "committing" in states and self.syncer.disk.full else set()
        if core.finish.phase == "finished":
            return states | {"finished"}
        return states if states & set(BUSY_SLOTS) else states | {"open"}

    def _arm(self, fault: Fault) -> None:
        if fault.when and fault.when not in self.slot_states():
            self._armed.append(fault)
        else:
            self._strike(fault)

    def _strike(self, fault: Fault) -> None:
        if self.syncer.over:
            return
        until_ns = self.clock.now_ns + fault.for_ns
        struck = self._strike_syncer(fault) if fault.kind in SYNCER_FAULTS else self._strike_learner(fault)
        if not struck:
            return
        who = "" if fault.kind in SYNCER_FAULTS else fault.learner
        if fault.kind in ("syncer dies", "shard dies", *LOSSES, *STAGES):  # slots may then wait for a liveness timeout
            until_ns += self.config.liveness_timeout_ns + OPERATOR_NS * bool(self.plan.standbys)
        self._disturb(who, until_ns)
        self.struck.append(fault)
        self.coverage.struck(fault.kind, self.slot_states())

    def _disturb(self, who: str, until_ns: int) -> None:
        self.disturbed[who] = max(self.disturbed.get(who, 0), until_ns)

    def _for(self, fault: Fault, undo: Callable[[], None]) -> None:
        """Undo it after its time, or when the run heals."""
        self._undone += 1
        key = self._undone
        self._undo[key] = undo
        self.clock.call_after(fault.for_ns, lambda: self._undo.pop(key, lambda: None)())

    def _strike_syncer(self, fault: Fault) -> bool:
        syncer = self.syncer
        match fault.kind:
            case "disk full":
                syncer.disk.full = True
                self._for(fault, lambda: setattr(syncer.disk, "full", False))
            case "disk slow":
                syncer.disk.slow *= fault.factor
                self._for(fault, lambda: setattr(syncer.disk, "slow", syncer.disk.slow / fault.factor))
            case "syncer sleeps":
                syncer.sleep()
                self._for(fault, syncer.wake)
            case "syncer dies":
                return syncer.die(max(fault.for_ns, 1))
            case "shard dies":
                return syncer.shards[(int(fault.factor) - 1) % len(syncer.shards)].die(fault.for_ns)
            case "stop":
                syncer.feed(StopRequested())
            case "set":
                self._asked += 1
                changes = list(CHANGES.values())[int(fault.factor) - 1]
                syncer.feed(SettingsRequested(f"request {self._asked}", changes))
            case "stranger":
                self.strangers.append(Stranger(self, STRANGERS[int(fault.factor) - 1], self._known_name()))
            case "rogue":
                rogue = Rogue(self, LIES[int(fault.factor) - 1])
                longest_ns = max(fault.for_ns, 2 * self.config.liveness_timeout_ns)
                self._for(replace(fault, for_ns=longest_ns), rogue.hang_up)
            case _:
                return self._strike_values(fault)
        return True

    def _strike_values(self, fault: Fault) -> bool:
        syncer = self.syncer
        for_ns = max(fault.for_ns, 1)
        match fault.kind:
            case "machine lost":
                return syncer.die(for_ns, machine=True)
            case "second syncer":
                if struck := syncer.die(1, machine=True, lingers_ns=for_ns):
                    self.checkers.keep_only_values()  # learners follow slots that are on no tape
                return struck
            case "all lost":
                for name in [name for name, agent in self.agents.items() if agent.alive and syncer.alive]:
                    self.crash(name, back_after_ns=for_ns)
                return syncer.die(for_ns, machine=True)
            case "pause":
                syncer.feed(PauseRequested())
                self.clock.call_after(for_ns, syncer.unless_dead(lambda: syncer.die(1)))
                return True
            case "operator pauses":
                syncer.pause()
                self._for(fault, self._resume)
                return True
        return self._strike_checkpoint(fault)

    def _resume(self) -> None:
        if self.plan.outages_only and not self.syncer.over:
            check_pause(self)
        self.syncer.resume()

    def _strike_checkpoint(self, fault: Fault) -> bool:
        syncer = self.syncer
        stored = syncer.snapshot().committed.checkpoints
        intact = [each for each in stored if each.name not in self._damaged]
        if not intact:
            return False
        if fault.kind == "rollback":
            return syncer.roll_back(for_training(self._chance.choice(intact)), ReasonCode.ROLLED_BACK, fault.for_ns)
        if fault.kind == "fork":
            return self._owner.fork(self._chance.choice(intact), fault.for_ns)
        if fault.kind == "new recipe":
            newest = syncer.snapshot().committed.ancestors()[-1]
            return newest in intact and self._owner.change_plan(newest, fault.for_ns, is_killed=fault.factor == 2)
        self._damaged.add(intact[-1].name)
        syncer.disk.remove(f"{intact[-1].name}/{self._chance.randrange(len(syncer.shards))}")
        return True

    def has_lost_model(self) -> bool:
        """Whether all checkpoints are damaged, and the syncer looks for a learner with the model."""
        if not self._damaged or not self.syncer.core.fragments.lost:
            return False
        return any("only learners can bring" in text for text in self.syncer.notices)

    def _is_beyond_help(self) -> bool:
        """Whether that search has been in vain."""
        if not self.has_lost_model():
            return False
        return self.clock.now_ns > self.checkers.values.lost_ns + 30 * self.config.liveness_timeout_ns

    def is_troubled(self, learner: SimLearner, since_ns: int) -> bool:
        # its agent backs off so long
        name = learner.session.name
        slack_ns = 2 * S + learner.agent.spec.latency_ns
        late = self.clock.now_ns < self._connected_ns.get(learner.session, 0) + 4 * learner.agent.spec.latency_ns + MS
        return late or name in self._liars or self.disturbed.get(name, -slack_ns) + slack_ns > since_ns

    def as_sent(self, agent: SimAgent, message: LearnerMessage) -> LearnerMessage:
        if isinstance(message, Anchors) and self._lying.get(agent.name) and self.syncer.core.fragments.seeded:
            return replace(message, versions=self.syncer.core.fragments.versions())
        return message

    def after_delivery(self, agent: SimAgent, message: SyncerMessage) -> None:
        if isinstance(message, AnchorQuery) and agent.session is not None:
            self._connected_ns[agent.session] = self.clock.now_ns
        if isinstance(message, AnchorRequest) and self._lying.get(agent.name) == 2:
            agent.buffers.copies[message.fragment] = -1
            agent.feed(AnchorOffered(message, self.fragment_bytes[message.fragment]))

    def _lie(self, agent: SimAgent, fault: Fault) -> None:
        def confess() -> None:
            self._lying.pop(agent.name, None)
            self.agents[agent.name].cut_control()
            self.agents[agent.name].mend_control()

        self._liars.add(agent.name)
        self._lying[agent.name] = fault.factor
        self._for(fault, confess)

    def _known_name(self) -> str:
        """Of a learner that has been granted a session; empty: nobody has."""
        return next((agent.name for agent in self.processes if agent.session is not None), "")

    def _strike_learner(self, fault: Fault) -> bool:
        """False where there is nobody to strike."""
        agent = self.agents.get(fault.learner)
        if fault.kind == "join":
            self._join_new(fault.learner)
            return True
        if fault.kind == "disagrees":
            self.faulty |= {fault.learner}
            self._disagreeing.append(fault.learner)
            self._for(fault, lambda: self._disagreeing.remove(fault.learner))
            return True
        if agent is None or not agent.alive:
            return False
        match fault.kind:
            case "crash":
                self.crash(fault.learner, back_after_ns=fault.for_ns or None)
            case "agent dies":
                if agent.asleep:
                    return False
                agent.die_alone()
            case "terminate":
                self._terminate(agent, fault.for_ns)
            case "lies":
                self._lie(agent, fault)
            case "same name":
                self.start_process(agent.spec)
            case "hang":
                self.hang(fault.learner, fault.for_ns)
            case "straggle":
                self._straggle(agent, fault)
            case "thin link":
                self._thin(agent, fault)
            case _:
                self._strike_connections(agent, fault)
        return True

    def _strike_connections(self, agent: SimAgent, fault: Fault) -> None:
        match fault.kind:
            case "cut control":
                agent.cut_control()
                self._for(fault, agent.mend_control)
            case "cut bulk":
                agent.bulk.cut()
                self._for(fault, agent.bulk.mend)
            case "stall bulk":
                agent.bulk.hold()
                self._for(fault, agent.bulk.release)
            case "partition up":
                self._hold(fault, agent, agent.up)
            case "partition down":
                agent.down.hold()
                self._for(fault, agent.down.release)
            case "partition":
                self._hold(fault, agent, agent.up, agent.down, agent.bulk)
            case "sleep":
                agent.sleep()
                self._for(fault, agent.wake)
            case _:
                raise ValueError(f"fault {fault.kind!r} is unknown")

    def _hold(self, fault: Fault, agent: SimAgent, *parts: Line | Bulk) -> None:
        for part in parts:
            part.hold()

        def undo() -> None:
            agent.record_impairment()
            for part in parts:
                part.release()

        self._for(fault, undo)

    def _terminate(self, agent: SimAgent, back_after_ns: int) -> None:
        if agent.learner is None:
            agent.die()
        else:
            agent.learner.terminate(yielding=back_after_ns // MS % 2 == 1)
        if back_after_ns:
            self.clock.call_after(back_after_ns, lambda: self.join(agent.spec))

    def _straggle(self, agent: SimAgent, fault: Fault) -> None:
        def undo() -> None:
            if agent.learner is not None:  # It may be that of a later session, which has inherited the slowness.
                agent.learner.slow = max(1.0, agent.learner.slow / fault.factor)

        if agent.learner is not None:
            agent.learner.slow *= fault.factor
            self._for(fault, undo)

    def _thin(self, agent: SimAgent, fault: Fault) -> None:
        rates = (agent.transfers.up_rate, agent.transfers.down_rate)
        before = [rate.bytes_per_s for rate in rates]
        for rate in rates:
            rate.bytes_per_s = (rate.bytes_per_s or FRAGMENTS_PER_S * self.fragment_bytes[0]) / fault.factor

        def undo() -> None:
            for rate, bytes_per_s in zip(rates, before, strict=True):
                _restore(rate, bytes_per_s)
            self._disturb(agent.name, agent.bulk.chunks_end_ns)  # The fault lasts as long as its slow chunks.

        self._for(fault, undo)

    def _join_new(self, like: str) -> None:
        self._joined += 1
        spec = next(spec for spec in self.plan.learners if spec.name == like)
        self.join(replace(spec, name=f"n{self._joined}"))

    # ------------------------------------------------------------ healing

    def _heal(self) -> None:
        """What breaks at a time is over; faults that wait for a state of a slot may still come, each once."""
        for undo in list(self._undo.values()):
            undo()
        self._undo.clear()
        self._keep_alive()

    def _keep_alive(self) -> None:
        """As a launcher does: somebody is there to finish the run."""
        if self.syncer.over:
            return
        excluded = self.syncer.core._ctx.fleet.excluded
        if not any(agent.alive and agent.name not in excluded for agent in self.processes):
            self._joined += 1
            self.join(replace(self._owner.spec_for_plan(self.plan.learners[0]), name=f"n{self._joined}"))
        self.clock.call_after(KEEP_ALIVE_NS, self._keep_alive)


def _restore(rate: Rate, bytes_per_s: float) -> None:
    rate.bytes_per_s = bytes_per_s
