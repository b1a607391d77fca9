"""Rank 0 with many other ranks, which are threads here, and a real syncer."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any, ClassVar, NoReturn
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from atoll.common.host.memory_limits import FreeSpace
from atoll.errors import ConfigError, JoinError, RunError
from atoll.learner.arguments import JoinArguments
from atoll.learner.data.file_stream import LeasedStream
from atoll.learner.data.sources import names_of
from atoll.learner.exchange.action_executor import PendingCopy
from atoll.learner.initial_weights import random_weights
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.ranks import network_probe, relay, remote_ranks, rendezvous
from atoll.learner.ranks.follower import FollowerRank
from atoll.learner.ranks.leader import LeaderRank
from atoll.learner.ranks.messages import RankSocket
from atoll.learner.ranks.rendezvous import Connections
from atoll.learner.ranks.replica_copies import SecondaryFragments
from atoll.protocol.reasons import Reason, ReasonCode
from atoll.storage.tape.records import ReadLine
from atoll.testing.waiting import wait_for
from tests.support.corpus import Corpus, Mix
from tests.support.real_runs import address_of, lines_of
from tests.support.tapes import tape_lines

RANKS = 12
MACHINE_RANKS = 2
LEFT = Reason(ReasonCode.LEFT)
Change = Callable[[int, nn.ParameterList], Any]


class Traffic:
    """What was sent on each link."""

    frames: ClassVar[Counter[RankSocket]] = Counter()
    block_bytes: ClassVar[Counter[RankSocket]] = Counter()


@pytest.fixture(autouse=True)
def count_traffic(monkeypatch: pytest.MonkeyPatch) -> None:
    send_frame = RankSocket.send_frame
    send_bytes = RankSocket.send_bytes

    def frame(link: RankSocket, *args: Any) -> None:
        Traffic.frames[link] += 1
        send_frame(link, *args)

    def blocks(link: RankSocket, data: memoryview) -> None:
        Traffic.block_bytes[link] += len(data)
        send_bytes(link, data)

    monkeypatch.setattr(RankSocket, "send_frame", frame)
    monkeypatch.setattr(RankSocket, "send_bytes", blocks)
    monkeypatch.setattr(remote_ranks, "PIECE_BYTES", 50)
    monkeypatch.setattr(rendezvous, "parents_of", partial(relay.parents_of, fan_out=2))
    monkeypatch.setattr(network_probe, "PROBE_BYTES_MAX", 0)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")


@pytest.fixture(autouse=True)
def start_from_scratch(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ranks pass `resumed_step`, which a new run would refuse as plain training."""
    monkeypatch.setattr("atoll.learner.join.take_declared_weights", lambda *_: random_weights())


def train(
    address: str,
    change: Change,
    weight: Callable[[], torch.Tensor] = lambda: torch.zeros(64),
    connections: dict[int, Connections] | None = None,
    leaves: Callable[[int, int], bool] = lambda rank, steps: False,
    ranks: dict[int, Any] | None = None,
    reason: Reason = LEFT,
    prepare: Change = lambda rank, model: None,
) -> list[Any]:
    """Train to the end of the run. Returns for each rank its error, or its model and the frames that each step sent."""
    gathered = [b""] * RANKS
    barrier = threading.Barrier(RANKS)
    connections = {} if connections is None else connections

    def all_gather(number: int, data: bytes) -> list[bytes]:
        barrier.wait()
        gathered[number] = data
        barrier.wait()
        return list(gathered)

    def work(number: int) -> Any:
        connections[number] = Connections(number, partial(all_gather, number), str(number // MACHINE_RANKS))
        model = nn.ParameterList(weight() for _ in range(4))
        prepare(number, model)
        create = lambda: LocalModel(TorchBackend(model), [], None)  # noqa: E731
        arguments = JoinArguments(address, "a", resumed_step=number)
        rank = (FollowerRank if number else LeaderRank)(create, arguments, connections[number])
        if ranks is not None:
            ranks[number] = rank
        assert rank.status.checkpoint_step >= RANKS - 1, "all ranks continue above the newest checkpoint of any"
        link = next(iter(connections[number].links.values()))
        frames = []
        end = None
        try:
            while end is None:
                with torch.no_grad():
                    change(number, model)
                before = Traffic.frames[link]
                end = rank.step(1, 1.0, False, {})
                frames.append(Traffic.frames[link] - before)
                if leaves(number, len(frames)):
                    end = rank.hand_over()
        except (ConfigError, RunError) as error:
            return error
        finally:
            rank.close(reason)
        return torch.stack([torch.empty(each.shape).copy_(each) for each in model]), frames

    with ThreadPoolExecutor(RANKS) as pool:
        return list(pool.map(work, range(RANKS)))


@pytest.fixture
def address(start) -> str:
    return address_of(start("syncer", settings={"steps": 96, "interval": 16, "fragments": 4}))


def test_step__costs_one_message_each_way__and_rounding_is_no_drift(address: str, tmp_path) -> None:
    results = train(address, lambda rank, model: [each.add_(0.01 + 1e-7 * rank) for each in model])
    for values, frames in results:
        assert set(frames[:-1]) == {1}
        assert torch.equal(values, results[0][0])
    assert sum(bool(line["merged"]) for line in tape_lines(tmp_path / "run", "slotline")) >= 4


def test_integer_buffers__reach_the_model_file_from_any_rank__and_the_lowest_replica_wins(address, tmp_path) -> None:
    def add_buffers(rank: int, model: nn.ParameterList) -> None:
        model.register_buffer("everywhere", torch.tensor(0))
        if rank == RANKS - 1:
            model.register_buffer("last_stage", torch.tensor(False))

    def change(rank: int, model: nn.ParameterList) -> None:
        add_a_little(rank, model)
        for buffer in model.buffers():
            buffer.fill_(rank + 5)

    train(address, change, prepare=add_buffers)
    file = tmp_path / "run/model/model.safetensors"
    wait_for(file.exists, "the model file")
    assert (load_file(file)["everywhere"].item(), load_file(file)["last_stage"].item()) == (5, True)


def test_a_rank_fails_in_its_script__the_learner_leaves_while_rank_0_hangs(address: str, tmp_path) -> None:
    def fail_or_hang(number: int, model: nn.ParameterList) -> None:
        if number == RANKS - 1:
            raise RunError("the script has failed")
        wait_for(lambda: tape_lines(tmp_path / "run", "sessionendline"), "the end of the session")

    results = train(address, fail_or_hang, reason=Reason(ReasonCode.FAILED, "RunError"))
    assert all(isinstance(result, RunError) for result in results)
    [end] = tape_lines(tmp_path / "run", "sessionendline")
    assert end["reason"] == ["failed", f"RunError on rank {RANKS - 1}"]


@pytest.mark.slow
def test_a_rank_reports_its_error_late__rank_0_waits_for_it(address: str, tmp_path, monkeypatch) -> None:
    """A script may destroy its process group first, so that the collectives of rank 0 fail before the error arrives."""
    monkeypatch.setattr("atoll.learner.ranks.leader.FAILURE_WAIT_S", 60.0)
    ranks: dict[int, Any] = {}
    is_waiting = threading.Event()
    monkeypatch.setattr("atoll.learner.ranks.leader.wait", lambda *arguments: (is_waiting.set(), wait(*arguments)))

    def fail(number: int, model: nn.ParameterList) -> None:
        if number == 0:
            ranks[0].close(Reason(ReasonCode.RANK_LOST))
        assert is_waiting.wait(60)
        if number == 1:
            ranks[1].close(Reason(ReasonCode.FAILED, "KeyError"))
        wait_for(lambda: tape_lines(tmp_path / "run", "sessionendline"), "the end of the session")
        raise RunError("the script has failed")

    train(address, fail, ranks=ranks)
    assert tape_lines(tmp_path / "run", "sessionendline")[0]["reason"] == ["failed", "KeyError on rank 1"]


@pytest.mark.slow
@pytest.mark.parametrize("full_machine", [0, 1, 5])
def test_a_machine_without_memory_for_all_its_ranks__fails_the_join(address: str, monkeypatch, full_machine) -> None:
    current = threading.local()
    init = Connections.__init__

    def remember_rank(own: Connections, rank: int, *arguments: Any) -> None:
        current.rank = rank
        init(own, rank, *arguments)

    def free_memory() -> FreeSpace:
        return FreeSpace(10 if current.rank // MACHINE_RANKS == full_machine else 2**30, "this container")

    monkeypatch.setattr(Connections, "__init__", remember_rank)
    monkeypatch.setattr("atoll.learner.exchange.host_memory.free_memory", free_memory)
    with pytest.raises(JoinError, match=r"needs .* of extra host memory on .*, and this container has .* left; give"):
        train(address, add_a_little)


def add_a_little(rank: int, model: nn.ParameterList) -> None:
    for weight in model:
        weight.add_(0.01)


def test_captures_and_updates__move_on_in_the_middle_of_a_step(address: str, tmp_path) -> None:
    """Each step lasts until all due copies have ended, so a stage that waits for a boundary never would."""
    ranks: dict[int, Any] = {}
    barrier = threading.Barrier(RANKS, timeout=60)
    ready_updates = []

    def wait_for_update_of(slot: int) -> None:
        wait_for(lambda: len(tape_lines(tmp_path / "run", "slotline")) >= slot, "the merge")
        line = tape_lines(tmp_path / "run", "slotline")[slot - 1]
        fragment = ranks[0]._driver._machine.fragments[line["fragment"]]
        wait_for(lambda: list(fragment.newest_local_version) == line["version"], "the update")

    def change(number: int, model: nn.ParameterList) -> None:
        steps = ranks[number].status.steps
        if number == 0:
            wait_for(lambda: not ranks[0]._executor.captures, "the announcement")
            if steps and steps % 4 == 0:
                wait_for_update_of(slot=steps // 4)
        barrier.wait()
        executor = ranks[number]._executor if number else ranks[0]._executor.own
        wait_for(lambda: executor.ready_updates == len(ranks[0]._executor.updates), "the blocks")
        ready_updates.append(executor.ready_updates)
        barrier.wait()
        add_a_little(number, model)

    results = train(address, change, leaves=lambda rank, steps: steps == 33, ranks=ranks)
    assert all(torch.equal(values, results[0][0]) for values, _ in results)
    assert any(ready_updates)


def test_late_leases__pass_the_relays_in_the_middle_of_a_step__and_all_offsets_leave(address: str, tmp_path) -> None:
    """The first step needs several leases on each rank, and the last one ends in the middle of a file."""
    ranks: dict[int, Any] = {}
    streams: dict[int, Iterator[list[Any]]] = {}
    samples: list[Any] = []
    corpus = Corpus("web", range(2000), 10)

    def read(number: int, model: nn.ParameterList) -> None:
        data = ranks[number].data
        if number not in streams:
            files = Mix([corpus], data.setup.rank, data.setup.ranks, batch=35)
            streams[number] = LeasedStream(files, files, 0, 0, data, lambda: 0.0, verify=True).batches
        samples.extend(next(streams[number]))
        add_a_little(number, model)

    train(address, read, leaves=lambda rank, steps: steps == 3, ranks=ranks)
    wait_for(lambda: tape_lines(tmp_path / "run", "sessionendline"), "the end of the session")
    names = dict(zip(corpus.labels, names_of(corpus.labels), strict=True))
    offsets = {piece.file: piece.offset for line in lines_of(tmp_path / "run", ReadLine) for piece in line.read}
    assert len(set(samples)) == 3 * 35 * RANKS
    assert all(index < offsets[names[label]] for _, label, index in samples)


def test_ranks_that_leave_together__upload_all_their_work(address: str, tmp_path) -> None:
    train(address, add_a_little, leaves=lambda rank, steps: steps == 7)
    wait_for(lambda: tape_lines(tmp_path / "run", "sessionendline"), "the last merge")
    [end] = tape_lines(tmp_path / "run", "sessionendline")
    assert (end["reason"][0], end["steps"], end["lost"]) == ("job_ended", 7, [0] * 4)
    assert end["tokens"] == 7 * RANKS


@pytest.mark.parametrize("leaver", [0, 2, 5, 11])
def test_a_rank_that_leaves_alone__ends_all_with_an_error(address: str, leaver: int) -> None:
    results = train(address, add_a_little, leaves=lambda rank, steps: rank == leaver)
    assert all("only some ranks" in str(result) for result in results)


@pytest.mark.parametrize("victim", [0, 1, 2, 11])
@pytest.mark.parametrize("method", ["write", "read"])
def test_a_copy_that_fails_in_the_background__ends_all_ranks(
    address: str, monkeypatch, victim: int, method: str
) -> None:
    ranks: dict[int, Any] = {}

    def fail(*_: object) -> NoReturn:
        raise RunError("the copy has failed")

    def change(number: int, model: nn.ParameterList) -> None:
        if number == victim:
            fragments = ranks[number].local.fragments
            if method == "read" and isinstance(fragments, SecondaryFragments):
                monkeypatch.setattr(fragments._primary, "request", fail)
            elif method == "read":
                monkeypatch.setattr(fragments._memory, "read", fail)
            else:
                monkeypatch.setattr(fragments, "begin_capture", lambda _: PendingCopy(Mock(synchronize=fail), int))
        add_a_little(number, model)

    results = train(address, change, ranks=ranks)
    assert all(isinstance(result, RunError) for result in results)
    assert "the copy has failed" in str(results[victim])


@pytest.mark.parametrize("victim", [0, 1, 2, 3, 6, 11])
def test_a_rank_that_ends_between_steps__is_named_by_all_others(address: str, victim: int) -> None:
    steps = Counter[int]()

    def change(rank: int, model: nn.ParameterList) -> None:
        steps[rank] += 1
        if (rank, steps[rank]) == (victim, 2):
            raise RunError("killed")

    results = train(address, change)
    del results[victim]
    assert {str(result).partition(";")[0] for result in results} == {f"rank {victim} of this learner ended"}


@pytest.mark.parametrize("bits", [16, 4])
@pytest.mark.slow
def test_replicas__pass_updates_on__so_that_the_first_machine_sends_each_once(start, bits: int) -> None:
    address = address_of(start("syncer", settings={"steps": 48, "interval": 16, "fragments": 4, "bits": bits}))
    ranks: dict[int, Connections] = {}
    results = train(address, lambda _, model: [each.add_(torch.arange(64) / 99) for each in model], connections=ranks)
    assert all(torch.equal(values, results[0][0]) and values.max() > 1 for values, _ in results)
    sent = [sum(Traffic.block_bytes[link] for link in ranks[rank]._block_links) for rank in range(RANKS)]
    assert [each / sent[1] for each in sent] == [0, 1, 2, 0, 2, 0, 0, 0, 0, 0, 0, 0]


@pytest.mark.parametrize("victim", [2, 4, 11])
def test_replica_that_dies_in_the_middle_of_an_update__ends_all(address: str, monkeypatch, victim: int) -> None:
    ranks: dict[int, Connections] = {}
    receive_into = RankSocket.receive_into
    steps = Counter[int]()

    def die(link: RankSocket, data: Any) -> None:
        receive_into(link, data)
        if steps[victim] and link is ranks[victim]._block_links[0]:
            ranks[victim].close()

    monkeypatch.setattr(RankSocket, "receive_into", die)
    results = train(address, lambda rank, _: steps.update([rank]), connections=ranks)
    assert all(isinstance(each, RunError) for each in results)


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
