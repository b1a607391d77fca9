"""Agents move what they should, in order."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from atoll.agent.machine.events import DownloadEnded, StartUpload, UploadEnded
from atoll.protocol.messages import Admitted, AnchorQuery, Announce, UpdateReady, Version
from atoll.protocol.site_link.agent_messages import AgentHistory, UpdateArrived

if TYPE_CHECKING:
    from simulator.agent import SimAgent
    from tests.simulation.world import World

LEFT_MAX = 2
TOLERATED = 1
LET_IN = 2
"""So many more may have been held by the syncer for want of memory, and come back at once (R27)."""


Upload = tuple[int, int, int]
"""Shard, fragment and seq."""


@dataclass(slots=True)
class _Seen:
    """What one agent was told and did."""

    wanted: dict[int, tuple[int, Version]] = field(default_factory=dict)
    """Per fragment: since when (a count), and the newest version that it was told of."""
    delivered: dict[int, Version] = field(default_factory=dict)
    turns: int = 0
    answered: dict[Upload, int] = field(default_factory=dict)
    """Uploads that a shard has answered, and by which admission they were sent (R27)."""
    fetching: dict[int, bool] = field(default_factory=dict)
    """Fragments that are being fetched. True: the session before began it, and it counts for nothing."""
    sending: dict[Upload, tuple[bool, int]] = field(default_factory=dict)
    """The same of uploads."""
    timed: set[int] = field(default_factory=set)
    """Shards to which an upload has moved bytes and ended, whole or stopped: from all of them the rate is known."""


class Transfers:
    """Checks agents at each transfer that begins or ends."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._seen: dict[int, _Seen] = {}

    def replace_agent(self, agent: SimAgent, past: AgentHistory) -> None:
        """It goes on with a session: what that holds it need not fetch."""
        self._of(agent).delivered.update(past.held)

    def new_session(self, agent: SimAgent) -> None:
        """It fetches everything anew."""
        seen = self._of(agent)
        seen.wanted.clear()
        seen.delivered.clear()
        seen.answered.clear()
        seen.fetching = dict.fromkeys(seen.fetching, True)
        seen.sending = {upload: (True, admission) for upload, (_, admission) in seen.sending.items()}

    def connected(self, agent: SimAgent) -> None:
        """The syncer announces anew what it serves."""
        self._of(agent).wanted.clear()

    def queried(self, agent: SimAgent, query: AnchorQuery) -> None:
        """Nothing arrives of a lost fragment until it is announced again (R12)."""
        seen = self._of(agent)
        seen.wanted = {fragment: row for fragment, row in seen.wanted.items() if not query.lost[fragment]}
        seen.fetching = {fragment: void or query.lost[fragment] for fragment, void in seen.fetching.items()}

    def new_syncer(self, agent: SimAgent) -> None:
        """It has none of the bytes that were sent to the one before."""
        self._of(agent).answered.clear()

    def _of(self, agent: SimAgent) -> _Seen:
        return self._seen.setdefault(id(agent), _Seen())

    # ------------------------------------------------------------ downloads

    def told(self, agent: SimAgent, message: UpdateReady) -> None:
        """The syncer told of an update."""
        seen = self._of(agent)
        if message.version <= seen.delivered.get(message.fragment, Version(0, 0)):
            return
        since, newest = seen.wanted.get(message.fragment, (seen.turns, message.version))
        seen.turns += 1
        seen.wanted[message.fragment] = (since, max(newest, message.version))

    def download_begins(self, agent: SimAgent, fragment: int) -> None:
        """The fragment that has waited longest goes first."""
        seen = self._of(agent)
        wanted = {each: row for each, row in seen.wanted.items() if each not in seen.fetching}
        assert fragment in wanted, f"{agent.name} fetches fragment {fragment}, and nothing of it is new"
        seen.fetching[fragment] = False
        longest = min(wanted, key=lambda p: wanted[p][0])
        assert fragment == longest, f"{agent.name} fetches fragment {fragment} while fragment {longest} waits longer"

    def download_ended(self, agent: SimAgent, event: DownloadEnded) -> None:
        seen = self._of(agent)
        void = seen.fetching.pop(event.fragment)
        if event.version is None or not event.hash_ok or void:
            return
        seen.delivered[event.fragment] = event.version
        found = seen.wanted.pop(event.fragment, None)
        if found is not None and found[1] > event.version:
            seen.turns += 1
            seen.wanted[event.fragment] = (seen.turns, found[1])

    def inboxes(self, agent: SimAgent) -> None:
        """Every inbox is free, being filled, or holds an update that is not applied yet."""
        learner = agent.learner
        if learner is None or not learner.alive or not agent.alive or agent.asleep:
            return
        on_its_way = sum(isinstance(event, UpdateArrived) for event in learner.queued)
        held = len(learner.machine.full_inboxes()) + on_its_way + len(agent.core.downloads._free_inboxes)
        held += len(agent.core.downloads._running)
        assert held == self._world.config.inboxes, (
            f"{agent.name} knows of {held} inboxes of {self._world.config.inboxes}"
        )

    # ------------------------------------------------------------ uploads

    def upload_begins(self, agent: SimAgent, action: StartUpload) -> None:
        seen = self._of(agent)
        upload = (action.shard, action.fragment, action.seq)
        seen.sending[upload] = False, action.admission
        assert action.seq == 0 or action.admission > seen.answered.get(upload, -1), (
            f"{agent.name}: the upload of fragment {action.fragment}, seq {action.seq} was answered, and begins again"
        )

    def upload_ended(self, agent: SimAgent, event: UploadEnded) -> None:
        seen = self._of(agent)
        upload = event.shard, event.fragment, event.seq
        void, admission = seen.sending.pop(upload)
        if event.result == "ok" or event.moved_bytes > 0:
            seen.timed.add(event.shard)
        if event.result != "broken" and not void:
            seen.answered[upload] = admission

    def admitted(self, agent: SimAgent, message: Admitted) -> None:
        """Sent again where the first message may not have arrived (R27)."""
        answered = self._of(agent).answered
        for upload in [each for each in answered if each[1:] == (message.fragment, message.seq)]:
            del answered[upload]

    def captured(self, agent: SimAgent, announce: Announce) -> None:
        """R4: the uplink holds the transfer in progress and at most one more when the next boundary comes."""
        spec = agent.spec
        world = self._world
        steady = spec.up_bytes_per_s and not spec.site and spec.jitter <= 0.02 and not spec.tail
        timed = len(self._of(agent).timed) == len(world.syncer.shards)
        if world.config.locked or announce.final or not steady or not timed:
            return
        if world.was_disturbed(agent.name):
            return
        size_bytes = world.wire_bytes(announce.fragment, announce.bits)
        transfer_ns = size_bytes / spec.up_bytes_per_s * 1e9  # the next one does not wait for an answer
        queues = agent.core.uploads._queues
        # A cancelled upload has left the link, even if the agent has yet to hear that.
        waiting = 1 + max(len(each.waiting) + (each.sending is not None and each.sending.is_wanted) for each in queues)
        left = waiting - int(spec.step_ns / transfer_ns)
        most = LEFT_MAX + TOLERATED + (LET_IN if world.syncer.memory_bytes is not None else 0)
        assert left <= most, f"{agent.name}: {left} transfers will be left at the next boundary (R4)"
