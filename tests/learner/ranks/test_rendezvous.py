"""Ranks that cannot be one learner: the error names the difference and the rank."""

from __future__ import annotations

from pathlib import Path

import pytest
from torch import nn

from atoll.errors import ConfigError, JoinError
from atoll.learner.endings import reason_of_error
from atoll.learner.pytorch.checks.arguments import check_model
from atoll.learner.pytorch.parallel.collectives import group_of
from atoll.learner.pytorch.parallel.parallelism import module_of
from atoll.learner.ranks import rendezvous
from atoll.learner.ranks.listener import Channel, RankAddress, connect
from atoll.learner.ranks.messages import Failed
from atoll.learner.ranks.rendezvous import check_agreement, host_id

OPTIONS = {"address": "a:1", "name": "x"}


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"address": "b:1"}, "address='a:1' on rank 0 and 'b:1' on rank 1.*one_learner_per_rank=True"),
        ({"name": "y"}, "name='x' on rank 0 and 'y' on rank 1"),
    ],
)
def test_options_that_differ(other: dict[str, str], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        check_agreement([OPTIONS, other])


def test_an_option_that_only_one_rank_sets__is_no_difference() -> None:
    check_agreement([OPTIONS, {}])


def test_error_of_a_rank__keeps_its_type_if_it_is_atolls() -> None:
    assert repr(Failed.of(JoinError("no memory")).error("rank 1")) == repr(JoinError("no memory"))
    assert str(Failed.of(MemoryError("gone")).error("rank 1")) == "rank 1 of this learner failed (MemoryError: gone)"


def test_the_error_of_a_rank__keeps_its_origin_through_relays__and_its_text_stays_private() -> None:
    at_relay = Failed.of(MemoryError("private")).error("rank 3")
    at_leader = Failed.of(at_relay).error("rank 2")
    assert str(reason_of_error(at_leader)) == "its script failed (MemoryError on rank 3)"


@pytest.mark.parametrize(
    ("name", "module", "words"),
    [
        ("FullyShardedDataParallel", "torch.distributed.fsdp", r"FSDP2: fully_shard"),
        ("GPTModel", "megatron.core.models.gpt", "start Megatron's own `pretrain`"),
    ],
)
def test_parallelism_without_blocks__is_refused_by_name(name: str, module: str, words: str) -> None:
    """With classes of the same names: the real ones need a process group, or a GPU."""
    subclass = type("Own", (type(name, (nn.Module,), {"__module__": module}),), {})
    with pytest.raises(ConfigError, match=words):
        check_model(module_of([nn.Sequential(subclass())]))


def test_without_a_process_group__there_are_no_ranks() -> None:
    assert group_of(None) is None
    with pytest.raises(ConfigError, match="not initialized"):
        group_of(object())


def test_containers_on_one_host__are_machines_of_their_own(monkeypatch, tmp_path: Path) -> None:
    """They differ in their host name or, in the host's network, only in their volume for temporary files."""
    monkeypatch.delenv("ATOLL_MACHINE", raising=False)
    monkeypatch.setattr("os.path.ismount", lambda path: path.name.startswith("volume"))

    def id_of(host_name: str, folder: str) -> str:
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        monkeypatch.setattr("platform.node", lambda: host_name)
        monkeypatch.setattr(rendezvous, "temporary_folder", lambda: tmp_path / folder)
        return host_id()

    assert len({id_of("a", "volume1"), id_of("b", "volume1"), id_of("a", "volume2")}) == 3
    assert id_of("a", "volume1/rank0") == id_of("a", "volume1/rank1"), "ranks may have a TMPDIR each"
    monkeypatch.setenv("ATOLL_MACHINE", "node")
    assert id_of("a", "volume1") == id_of("b", "volume2")


def test_rank_that_cannot_see_the_socket_of_its_machine__names_the_variable(tmp_path: Path) -> None:
    with pytest.raises(JoinError, match=r"rank 1 cannot reach rank 0 .* needs its own ATOLL_MACHINE"):
        connect(RankAddress(path=str(tmp_path / "door")), 1, 0, Channel.STEPS, far=False)


MANY_RANKS = """
import os, resource
from atoll.learner.ranks.rendezvous import Connections
resource.setrlimit(resource.RLIMIT_NOFILE, (32, 256))
read, write = os.pipe()
if os.fork():
    print(len(Connections(0, lambda data: os.write(write, data) and [data] * 50).links))
else:
    info, links = os.read(read, 4096), []
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
    for rank in range(1, 50):
        links.append(Connections(rank, lambda _: [info] * 50))
"""


def test_rank_0__admits_more_ranks_than_its_soft_limit_of_open_files(start_python) -> None:
    assert start_python("-c", MANY_RANKS).communicate(timeout=60)[0].split() == ["49"]
