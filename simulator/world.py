"""One syncer and its learners on a virtual clock.

One seed determines everything. Nothing here sleeps or opens a socket, and torch is never imported.
    world = World(seed=7, learners=[LearnerSpec(name="l1"), LearnerSpec(name="l2", step_ns=200 * MS)], steps=240)
    world.at(5 * S, lambda: world.crash("l1", back_after_ns=3 * S))
    world.run()
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from atoll.protocol.config import INBOXES
from atoll.protocol.messages import SessionId
from atoll.syncer.first_join import NewRun, decide_run
from atoll.tensors.layout import Layout, TensorSpec, make_layout
from simulator.agent import SimAgent
from simulator.environment import Environment, Unchecked
from simulator.fake_models import FakeMerger, FakeModel, Merger, SimulatedModel
from simulator.learner import SimLearner
from simulator.specs import MS, LearnerSpec, S, Site
from simulator.syncer import SimSyncer

__all__ = ["MS", "LearnerSpec", "S", "Unchecked", "World"]
EVENTS_MAX = 20_000_000
RESTART_NS = 10 * S


def even_layout(fragments: int, values: int) -> Layout:
    """Return a layout of equal fragments."""
    return make_layout([TensorSpec(f"t{i:03d}", (values,), "float32") for i in range(fragments)], fragments)


class World(Environment):
    """Build it, schedule faults with `at`, then `run`.

    Its settings are the owner's options for a real first join of its first learner. Pass `new_run` instead, if Atoll
    should also choose the interval and the fragments.
    """

    sessions: list[SimLearner]
    agents: dict[str, SimAgent]
    processes: list[SimAgent]
    checkers_type: type[Any] = Unchecked
    """Receives every event. tests/simulation/world.py has an implementation that checks the rules of the protocol."""

    def __init__(
        self,
        *,
        seed: int,
        learners: Sequence[LearnerSpec],
        expected: int | None = None,
        sites: Sequence[Site] = (),
        steps: int = 240,
        fragments: int = 8,
        interval: int = 24,
        fragment_values: int = 50_000,
        dataset_rows: int = 0,
        merge_ns: int = 2 * MS,
        commit_ns: int = 1 * MS,
        learners_max: int = 0,
        memory: int = 0,
        shards: int = 1,
        shard_link_ns: int = 0,
        linger_ns: int = 0,
        lossy: bool = False,
        layout: Layout | None = None,
        new_run: NewRun | None = None,
        make_body: Callable[[World, SessionId], SimulatedModel] = FakeModel,
        make_merger: Callable[[World], Merger] = FakeMerger,
        **settings: Any,
    ) -> None:
        self.learners = learners
        self.make_body = make_body
        self.make_merger = make_merger
        self.linger_ns = linger_ns
        self.shard_link_ns = shard_link_ns if shards > 1 else 0
        self.merge_path_ns = 2 * merge_ns + 2 * commit_ns
        """Time from complete contributions to a published version."""
        if shards > 1:
            self.merge_path_ns += 2 * merge_ns + 8 * shard_link_ns
        self.lossy = lossy
        self.dataset_rows = dataset_rows
        if new_run is None:
            layout = layout or even_layout(fragments, fragment_values)
            shape = {"fragments": fragments, "interval": interval, "shards": shards, "downloads_max": INBOXES}
            plan = {"steps": steps, "learners": len(learners) if expected is None else expected}
            first = learners[0] if learners else LearnerSpec(name="first")
            options = {"run_id": f"sim-{seed}", **shape, **plan, **settings}
            options.setdefault("merge", "")  # RunConfig's default has more to simulate than catch-up, such as bands.
            new_run = decide_run(options, first.hello(layout.tensors()))._replace(layout=layout)
        super().__init__(seed, new_run, sites)
        self.checkers = self.checkers_type(self)
        self.syncer = SimSyncer(
            self,
            merge_ns=merge_ns,
            commit_ns=commit_ns,
            learners_max=learners_max,
            memory=memory,
            shards=shards,
            shard_link_ns=shard_link_ns,
        )
        self.syncer.start()
        for spec in learners:
            self.clock.call_at(spec.joins_at_ns, partial(self.join, spec))
        while self.clock.due():
            self.clock.run_next()

    # ------------------------------------------------------------ causing events

    def join(self, spec: LearnerSpec) -> SimAgent:
        """Start a learner process now."""
        agent = self.start_process(spec)
        self.agents[spec.name] = agent
        return agent

    def start_process(self, spec: LearnerSpec) -> SimAgent:
        """Start another process under a name that may be in use; it takes over only if the first one is gone."""
        agent = SimAgent(self, self.syncer, spec.with_share(self.syncer.core.recipe_options))
        self.processes.append(agent)
        agent.start()
        return agent

    def at(self, at_ns: int, action: Callable[[], object]) -> None:
        """Schedule an action at a virtual time."""
        self.clock.call_at(at_ns, action)

    def crash(self, name: str, *, back_after_ns: int | None = None) -> None:
        """Simulate kill -9 of a learner and its agent; optionally start a new session with the same name later."""
        agent = self.agents[name]
        agent.die()
        if agent.learner is not None:
            agent.learner.die()
        if back_after_ns is not None:
            self.clock.call_after(back_after_ns, lambda: self.join(agent.spec))

    def restart_later(self, spec: LearnerSpec) -> None:
        self.clock.call_after(RESTART_NS, lambda: self.join(spec))

    def hang(self, name: str, for_ns: int) -> None:
        """Block the training thread while its agent runs on, as compilation, garbage collection or a debugger do."""
        learner = self.agents[name].learner
        if learner is not None:
            learner.hung_until_ns = self.clock.now_ns + for_ns

    # ------------------------------------------------------------ running

    def run_until(self, done: Callable[[], bool], *, limit_s: float) -> None:
        """Run until `done()`. Raises AssertionError with seed and reason if virtual time runs out."""
        limit_ns = self.clock.now_ns + int(limit_s * S)
        for _ in range(EVENTS_MAX):
            if done():
                return
            if self.clock.now_ns > limit_ns or not self.clock.run_next():
                break
        raise AssertionError(f"seed {self.seed}: not done after {self.clock.now_ns / S:.1f} s: {self.why_pending()}")

    def run(self, *, limit_s: float = 3600) -> None:
        """Simulate the whole run, then check its final state."""
        self.run_until(lambda: self.syncer.over, limit_s=limit_s)
        self.checkers.check_end()

    def why_pending(self) -> str:
        """Describe why the run is not over."""
        core = self.syncer.core
        members = ", ".join(f"{m.session} {m.state} clock {m.position.clock}" for m in core.roster)
        slots = ", ".join(f"{s.number} {s.state}" for s in core.slots.live.values())
        waits = ", ".join(f"{x.session} waits: {x.cause}" for x in self.sessions if x.alive and x.blocked)
        phase = f"{core.finish.phase}, lost {sorted(core.fragments.lost)}"
        return f"phase {phase}, T={core.slots.reached}, slots [{slots}], members [{members}], [{waits}]"

    # ------------------------------------------------------------ results

    def records[Line](self, kind: type[Line]) -> list[Line]:
        """Return tape records of one kind, in order."""
        return [record for record in self.syncer.tape if isinstance(record, kind)]
