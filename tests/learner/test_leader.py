"""Rank 0 with many other ranks, which are threads here, and a real syncer."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.join import JoinArguments
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.ranks.follower import Follower
from atoll.learner.ranks.leader import Leader
from atoll.learner.ranks.messages import RankSocket
from atoll.learner.ranks.remote_ranks import SERVER_THREADS
from atoll.learner.ranks.rendezvous import Connections
from tests.end_to_end.conftest import start  # noqa: F401  (a fixture)
from tests.end_to_end.test_real_run import address_of
from tests.tapes import tape_lines

RANKS, FAR = 12, range(2, 12)
Change = Callable[[int, nn.ParameterList], Any]


class CountingLink(RankSocket):
    frames: Counter[RankSocket] = Counter()  # noqa: RUF012

    def send_frame(self, frame: bytes, descriptors: tuple[int, ...] = ()) -> None:
        self.frames[self] += 1
        super().send_frame(frame, descriptors)


def train(address: str, change: Change, weight: Callable[[], torch.Tensor] = lambda: torch.zeros(64)) -> list[Any]:
    """Train to the end of the run. Returns for each rank its error, or its model and the frames that each step sent."""
    links, far = ({rank: [*map(CountingLink, socket.socketpair())] for rank in each} for each in (range(1, RANKS), FAR))
    connections = [Connections([pair[0] for pair in links.values()], {rank: pair[0] for rank, pair in far.items()})]
    connections += [Connections([links[rank][1]], {0: far[rank][1]} if rank in far else {}) for rank in links]

    def work(number: int) -> Any:
        model = nn.ParameterList(weight() for _ in range(4))
        create = lambda: LocalModel(TorchBackend(model), [], None)  # noqa: E731
        rank = (Follower if number else Leader)(create, JoinArguments(address, "a"), connections[number])
        link, frames, end = connections[number].links[0], [], None
        try:
            while end is None:
                with torch.no_grad():
                    change(number, model)
                before = CountingLink.frames[link]
                end = rank.step(1, 1.0, False, {})
                frames.append(CountingLink.frames[link] - before)
                assert sum(thread.name == "atoll-far-ranks" for thread in threading.enumerate()) <= SERVER_THREADS
        except ConfigError as error:
            return error
        finally:
            rank.close(None)
        return torch.stack([torch.empty(each.shape).copy_(each) for each in model]), frames

    with ThreadPoolExecutor(RANKS) as pool:
        return list(pool.map(work, range(RANKS)))


@pytest.fixture
def address(start) -> str:  # noqa: F811
    return address_of(start("syncer", settings={"steps": 96, "interval": 16, "fragments": 4}))


def test_step__costs_one_message_each_way__and_rounding_is_no_drift(address: str, tmp_path) -> None:
    results = train(address, lambda rank, model: [each.add_(0.01 + 1e-7 * rank) for each in model])
    for values, frames in results:
        assert set(frames[:-1]) == {1}
        assert torch.equal(values, results[0][0])
    assert sum(bool(line["merged"]) for line in tape_lines(tmp_path / "run", "slotline")) >= 4


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # from importing torchao
@pytest.mark.parametrize("kind", ["float8", "int8", "bitnet"])
def test_replicas_of_torchaos_training_weights__train(address: str, kind: str) -> None:
    pytest.importorskip("torchao")
    from torchao.float8.float8_training_tensor import LinearMMConfig
    from torchao.float8.fsdp_utils import WeightWithDynamicFloat8CastTensor
    from torchao.prototype.quantized_training import bitnet
    from torchao.prototype.quantized_training import int8_mixed_precision as int8

    wrap, *settings = {
        "float8": (WeightWithDynamicFloat8CastTensor, LinearMMConfig(), torch.float8_e4m3fn),
        "int8": (int8.Int8MixedPrecisionTrainingLinearWeight, int8.Int8MixedPrecisionTrainingConfig()),
        "bitnet": (bitnet.BitNetTrainingLinearWeight,),
    }[kind]
    results = train(
        address, lambda _, model: [each.add_(0.01) for each in model], lambda: wrap(torch.zeros(8, 8), *settings)
    )
    assert all(torch.equal(values, results[0][0]) and values.min() > 0.5 for values, _ in results)


@pytest.mark.slow
@pytest.mark.parametrize("tensor", range(4))
def test_one_tensor_differs_on_one_rank__no_fragment_is_merged(address: str, tmp_path, tensor: int) -> None:
    def change(rank: int, model: nn.ParameterList) -> None:
        for index, each in enumerate(model):
            each.add_(0.011 if (rank, index) == (7, tensor) else 0.01)

    [text] = set(map(str, train(address, change)))
    assert f"rank 0 and rank 7 of this learner hold different values of '{tensor}'" in text
    assert not any(line["merged"] for line in tape_lines(tmp_path / "run", "slotline"))
