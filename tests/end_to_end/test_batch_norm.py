"""A model with BatchNorm, from real processes to a file that is as good as its learners (R29)."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.errors import JoinError
from tests.support.processes.child import Process, Start
from tools.audit.merges import redo_merges
from tools.audit.run import Run

SETTINGS = {"run_id": "r", "steps": 96, "interval": 4, "fragments": 2, "learners": 2}


def net() -> nn.Module:
    """Two classes of points far from the origin: without its statistics it tells nothing apart."""
    first = nn.BatchNorm1d(4, affine=False), nn.Linear(4, 8), nn.BatchNorm1d(8)
    return nn.Sequential(*first, nn.ReLU(), nn.Linear(8, 2))


def points(chance: torch.Generator, count: int = 64) -> tuple[torch.Tensor, torch.Tensor]:
    labels = torch.randint(2, (count,), generator=chance)
    return 300.0 + 5 * torch.randn(count, 4, generator=chance) + 20.0 * labels[:, None], labels


def accuracy(model: nn.Module) -> float:
    inputs, labels = points(torch.Generator().manual_seed(99), 500)
    model.eval()
    with torch.no_grad():
        found = (model(inputs).argmax(1) == labels).float().mean().item()
    model.train()
    return found


def train(address: str, name: str, model: nn.Module, whole: nn.Module, found: dict[str, nn.Module]) -> None:
    chance = torch.Generator().manual_seed(len(name))
    whole(points(chance)[0])  # compile now, or the run ends before this learner has any statistics
    model[0].reset_running_stats()
    model[0].num_batches_tracked += 5 if name == "a" else 50
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    learner = atoll.join(whole, optimizer, address=address, name=name, timeout_s=40.0)
    go = True
    while go:
        inputs, labels = points(chance)
        loss = nn.functional.cross_entropy(whole(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        go = learner.step(tokens=len(labels), loss=loss.item())
    found[name] = model


def run_two(start: Start, tmp_path: Path, shards: int) -> tuple[Path, dict[str, nn.Module]]:
    served: Process = start("syncer", settings={**SETTINGS, "shards": shards})
    address = f"127.0.0.1:{served.expect('listening')['port']}"
    found: dict[str, nn.Module] = {}
    plain = net()
    inner = net()
    models = {"a": (plain, plain), "bb": (inner, torch.compile(inner, backend="eager"))}
    threads = [threading.Thread(target=train, args=(address, name, *pair, found)) for name, pair in models.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(90)
    assert served.wait() == 0
    return tmp_path / "run", found


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_batch_norm__the_file_is_as_good_as_the_learners__and_newcomers_of_any_wrapping_join(
    start: Start, tmp_path: Path, shards: int
) -> None:
    run, learners = run_two(start, tmp_path, shards)
    assert set(learners) == {"a", "bb"}
    file = run / "model" / "model.safetensors"
    fresh = net()
    other = torch.compile(net(), backend="eager")
    # A strict load shows that nothing is missing.
    fresh.load_state_dict({**torch.load(_as_pt(file, tmp_path), weights_only=True)})
    atoll.load(other, file)
    assert accuracy(fresh) > 0.95
    assert accuracy(fresh) == accuracy(other._orig_mod)
    for model in learners.values():
        assert accuracy(model) > 0.95
        ends = {name: value for name, value in model.state_dict().items() if value.is_floating_point()}
        assert all(torch.equal(value, fresh.state_dict()[name]) for name, value in ends.items()), "all end as the file"
    assert (fresh[0].running_var > 0).all()
    counts = [int(model[0].num_batches_tracked) for model in learners.values()]
    assert 50 < fresh[0].num_batches_tracked <= max(counts), "the file has the count of one of them"
    _audit(run)


def _as_pt(file: Path, tmp_path: Path) -> Path:
    from safetensors.torch import load_file

    torch.save(load_file(file), tmp_path / "model.pt")
    return tmp_path / "model.pt"


def _audit(run: Path) -> None:
    """Merges alone: this run has no step logs."""
    merge_count = redo_merges(Run(run)).merge_count
    assert merge_count >= SETTINGS["fragments"], "at the least the last round is merged, however busy the machine"


@pytest.mark.slow
def test_what_must_agree_beside_the_tensors(start: Start) -> None:
    served = start("syncer", settings=SETTINGS)
    address = f"127.0.0.1:{served.expect('listening')['port']}"

    def join(name: str, **options: str) -> atoll.Learner:
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        return atoll.join(
            model, optimizer, address=address, name=name, timeout_s=30.0, options=atoll.JoinOptions(**options)
        )

    with join("first", compatibility_tag="relu"):
        with pytest.raises(JoinError, match="compatibility_tag is 'relu' in the run and 'tanh' in the learner"):
            join("second", compatibility_tag="tanh")
        with pytest.raises(JoinError, match="same buffers="):
            join("third", compatibility_tag="relu", buffers="local")
