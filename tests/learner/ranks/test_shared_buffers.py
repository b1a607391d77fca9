"""Replicas on one machine share their host buffers, and end with the bits of a rank that has its own."""

from __future__ import annotations

import random
import socket
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from numpy.lib.array_utils import byte_bounds
from torch import nn

from atoll.errors import RankError, RunError
from atoll.learner.exchange.action_executor import ActionExecutor
from atoll.learner.exchange.model_fragments import ModelFragments
from atoll.learner.exchange.step_timers import Timers
from atoll.learner.machine.events import ApplyMode, ApplyUpdate, Capture, Revert
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.gpu.fragment_copies import GpuCopies
from atoll.learner.pytorch.names import specs_of
from atoll.learner.ranks.blocks import Share
from atoll.learner.ranks.messages import EndUpdates, RankSocket
from atoll.learner.ranks.rank_executor import RankExecutor
from atoll.learner.ranks.regions import Block, Region
from atoll.learner.ranks.remote_ranks import RemoteBlocks
from atoll.learner.ranks.replica_copies import fragments_of_rank
from atoll.learner.ranks.shared_buffers import LinksToSecondaries, LinkToPrimary, ReplicaLinks
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import Version
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.shared_memory import SharedMemory, create_file, plan_of
from atoll.tensors.codec import decode_fragment, encode_fragment
from atoll.tensors.layout import make_layout
from tests.support.devices.stand_in import late_accelerator

FRAGMENTS = 3
INBOXES = 2
BUDGETS = {"plain": 0, "background": 10**6, "piecewise": 512}
TRAIN = "train"


def build_model() -> nn.Module:
    """With buffers, and an odd number of parameters."""
    return nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7), nn.Linear(7, 9), nn.Linear(9, 3))


LAYOUT = make_layout(specs_of(build_model()), FRAGMENTS)
SPECS = {spec.name: spec.whole for fragment in LAYOUT.fragments for spec in fragment.tensors}
SHARE = Share(LAYOUT, [Block(name, name, Region.whole(spec.shape)) for name, spec in SPECS.items()])


class RandomUpdates(RemoteBlocks):
    """Stands in for the agent. Each read returns other values, but all instances return the same ones."""

    def __init__(self) -> None:
        self._random = np.random.default_rng(0)

    def write(self, fragment: int, own: np.ndarray, copy: str | None = None) -> None:
        pass

    def read(self, fragment: int, inbox: int | None, payload: str, own: np.ndarray) -> None:
        whole = LAYOUT.fragments[fragment]
        encode_fragment(self._random.random(whole.size, np.float32), whole, payload, own)


class Replica:
    def __init__(self, links: ReplicaLinks | None, path: str = "plain", payload: str = "bf16") -> None:
        self.model = build_model()
        self.pinned: list[memoryview] = []
        backend = TorchBackend(self.model)
        accelerator = replace(late_accelerator(0, prompt=True), register=self.pinned.append)
        self.fast = GpuCopies(accelerator, backend.tensors, payload, BUDGETS[path]) if BUDGETS[path] else None
        settings = RunConfig(run_id="r", fragments=FRAGMENTS, interval=6, payload=payload, downloads_max=INBOXES)
        self.fragments: ModelFragments = fragments_of_rank(backend, SHARE, settings, RandomUpdates(), links, self.fast)

    def follow(self, orders: list[Any], pause_s: float = 0.0) -> list[bytes]:
        """Carry out the orders at an uneven pace. Returns the model after each."""
        chance = random.Random()
        executor = ActionExecutor(self.fragments.begin, Timers(), async_copies=True)
        history = []
        for order in orders:
            time.sleep(pause_s * chance.random() ** 4)
            if order is TRAIN:
                for tensor in self.model.state_dict().values():
                    tensor.add_(0.013 if tensor.is_floating_point() else 0)
            elif isinstance(order, EndUpdates):
                executor.end_updates(order.count)
            else:
                executor.start(order)
                executor.end_captures(len(executor.captures))
            history.append(b"".join(self.fragments.theta(index).tobytes() for index in range(FRAGMENTS)))
        return history


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch) -> None:
    """Let secondaries cut even this model into parts."""
    monkeypatch.setattr("atoll.learner.exchange.fragment_parts.PART_VALUES_MIN", 12)


@pytest.fixture
def links() -> Iterator[list[ReplicaLinks]]:
    """Those of a primary and of its two secondaries."""
    pairs = {rank: socket.socketpair() for rank in (1, 2)}
    every: list[ReplicaLinks] = [LinksToSecondaries({rank: RankSocket(pair[0]) for rank, pair in pairs.items()})]
    every += [LinkToPrimary(0, RankSocket(pair[1])) for pair in pairs.values()]
    yield every
    for own in every:
        own.close()


def update(fragment: int, inbox: int = 0, mode: ApplyMode = ApplyMode.ADOPT, **fields: Any) -> ApplyUpdate:
    return ApplyUpdate(fragment, Version(0, 0), inbox, mode, **{"subtract_sent": False} | fields)


def random_orders(seed: int) -> list[Any]:
    """Return a run's orders. An inbox and a fragment are used again as soon as their update has ended."""
    chance = random.Random(seed)
    orders: list[Any] = [order for index in range(FRAGMENTS) for order in (update(index), EndUpdates(1))]
    pending = deque[ApplyUpdate]()
    sent = set()
    for _ in range(80):
        if len(pending) == INBOXES or (pending and chance.random() < 0.3):
            pending.popleft()
            orders.append(EndUpdates(1))
        index = chance.choice(sorted(set(range(FRAGMENTS)) - {action.fragment for action in pending}))
        kind = chance.choice(["train", "capture", "update", "update", "revert"])
        if kind == "train":
            orders.append(TRAIN)
        elif kind == "revert":
            orders.append(Revert(index))
        elif kind == "capture":
            orders.append(Capture(SimpleNamespace(fragment=index, bits=chance.choice([16, 4]))))
            sent.add(index)
        else:
            inbox = min(set(range(INBOXES)) - {action.inbox for action in pending})
            mode = chance.choice([ApplyMode.REBASE] * 4 + [ApplyMode.OVERWRITE, ApplyMode.ADOPT])
            pending.append(update(index, inbox, mode, subtract_sent=index in sent, kept_share=chance.random()))
            orders.append(pending[-1])
    orders.append(EndUpdates(len(pending)))
    for _ in range(2):  # The second final update meets an anchor in fp32.
        for index in range(FRAGMENTS):
            final = update(index, mode=ApplyMode.REBASE, subtract_sent=index in sent, exact=True)
            orders += [TRAIN, final, EndUpdates(1)]
    return [*orders, *map(Revert, range(FRAGMENTS))]


@pytest.mark.parametrize("payload", ["bf16", "fp32"])
@pytest.mark.parametrize("primary_path", BUDGETS)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_replicas_at_any_pace__have_the_bits_of_a_rank_by_itself(links, seed, primary_path, payload) -> None:
    paths = [primary_path, *(path for path in BUDGETS if path != primary_path)]
    replicas = [Replica(own, path, payload) for own, path in zip(links, paths, strict=True)]
    alone = Replica(None, payload=payload)
    for replica in replicas:
        replica.model.load_state_dict(alone.model.state_dict())
    orders = random_orders(seed)
    expected = alone.follow(orders)
    with ThreadPoolExecutor(len(replicas)) as pool:
        histories = list(pool.map(lambda replica: replica.follow(orders, pause_s=0.005), replicas))
    assert [history == expected for history in histories] == [True] * len(replicas)


def test_secondary__has_no_buffers__and_devices_use_only_pinned_memory(links, monkeypatch) -> None:
    replicas = [Replica(own, "background") for own in links]
    monkeypatch.setattr(replicas[1].fast, "allocate", Mock(side_effect=AssertionError))
    for replica in replicas:
        monkeypatch.setattr(replica.fast, "apply", Mock(wraps=replica.fast.apply))
    with ThreadPoolExecutor(len(replicas)) as pool:
        list(pool.map(lambda replica: replica.follow(random_orders(0)), replicas))
    for replica in replicas:
        pinned = [byte_bounds(np.asarray(memory)) for memory in replica.pinned]
        payloads = [raw for call in replica.fast.apply.call_args_list for raw in call.args[1:4] if raw is not None]
        assert payloads
        for start, stop in map(byte_bounds, payloads):
            assert any(first <= start and stop <= last for first, last in pinned)


@pytest.mark.parametrize("is_diverted", [False, True])
def test_primary_with_the_whole_model__captures_straight_into_the_agents_memory(links, is_diverted: bool) -> None:
    settings = RunConfig(run_id="r", fragments=FRAGMENTS, interval=6, downloads_max=INBOXES)
    memory = SharedMemory(create_file())
    memory.grow(plan_of(LAYOUT, settings))
    model = build_model()
    primary = fragments_of_rank(TorchBackend(model), SHARE, settings, memory, links[0], None)
    replicas = [primary, *(Replica(own).fragments for own in links[1:])]
    for copy in [replica.begin(update(0)) for replica in replicas]:
        copy.finish()
    for tensor in model.state_dict().values():
        tensor.fill_(3)
    if is_diverted:
        memory.divert(0)
    primary.begin_capture(0).finish()
    assert (decode_fragment(memory.outgoing(0, spare=is_diverted), LAYOUT.fragments[0], "bf16") == 3).all()
    assert not any(memory.outgoing(0, spare=not is_diverted))
    assert not primary._own_buffers._uploads
    memory.release()


@pytest.mark.parametrize("has_final_model", [True, False])
def test_replica__reverts_by_itself__after_the_learner_has_ended(links, has_final_model: bool) -> None:
    """`step` does that if the script has trained on a batch after the end of the run."""
    orders = random_orders(0)[: None if has_final_model else 2 * FRAGMENTS]
    replicas = [Replica(own) for own in links]
    with ThreadPoolExecutor(len(replicas)) as pool:
        [final, *_] = pool.map(lambda replica: replica.follow(orders)[-1], replicas)
    for own in links:
        own.close()
    for replica in replicas:
        assert replica.follow([TRAIN, *map(Revert, range(FRAGMENTS))])[-1] == final


@pytest.mark.parametrize(("victim", "survivor"), [(0, 1), (1, 0)])
def test_replica_that_is_gone__is_named(links, victim: int, survivor: int) -> None:
    replica = Replica(links[survivor])
    links[victim].close()
    with pytest.raises(RankError, match=f"rank {victim} of this learner ended"):
        replica.fragments.begin(update(0)).finish()


@pytest.mark.parametrize("error", [LinkLostError("the cause"), RunError("the cause"), MemoryError("the cause")])
def test_primary_whose_fetch_fails__gives_all_secondaries_the_cause(links, monkeypatch, error: Exception) -> None:
    monkeypatch.setattr(RandomUpdates, "read", Mock(side_effect=error))
    copies = [Replica(own).fragments.begin(update(0)) for own in links]
    for copy in copies:
        with pytest.raises((RunError, MemoryError), match="the cause"):
            copy.finish()


@pytest.mark.parametrize("leaver", [0, 1])
@pytest.mark.timeout(30)
def test_replica_that_leaves__does_not_wait_for_one_that_hangs(links, leaver: int) -> None:
    local = Mock(begin=Replica(links[leaver]).fragments.begin, share=SHARE)
    executor = RankExecutor(local, leaver, links[leaver], Timers(), Mock())
    executor.start(update(0))
    assert executor.ready_updates == 0
    executor.drop_copies()
    assert not executor.updates
