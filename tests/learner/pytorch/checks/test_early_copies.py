"""A moving average that a script made before `join` gets a warning. No copy is ever changed."""

from __future__ import annotations

import copy
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from atoll.learner.pytorch.checks.early_copies import CHECK_EVERY_STEPS, FROZEN_STEPS, EarlyCopies

WARNING = "a moving average that the script made before atoll.join"


def network(seed: int) -> nn.Sequential:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    nn.init.constant_(model[1].weight, 1.0 + seed)
    return model


def join(model: nn.Module, trained: nn.Module, *, at_the_start: bool = False) -> EarlyCopies:
    copies = EarlyCopies(model)
    trained.load_state_dict(network(1).state_dict())
    copies.after_join(at_the_start=at_the_start)
    return copies


def tensors_of(kept: Any) -> list[Tensor]:
    if isinstance(kept, dict):
        return [each for name, each in kept.items() if name.endswith(("weight", "bias"))]
    return list(kept.parameters()) if isinstance(kept, nn.Module) else kept


def follow(kept: list[Tensor], model: nn.Module, rate: float) -> None:
    for average, new in zip(kept, model.parameters(), strict=False):
        average.detach().lerp_(new.detach().to(average.dtype), rate)


def distance(kept: list[Tensor], model: nn.Module) -> float:
    return max((one - other).abs().max().item() for one, other in zip(kept, model.parameters(), strict=False))


@pytest.mark.parametrize(
    "make",
    [
        copy.deepcopy,
        AveragedModel,
        lambda model: copy.deepcopy(model).double(),
        lambda model: copy.deepcopy(model[:2]),
        lambda model: [each.detach().clone() for each in model.parameters()],
        lambda model: copy.deepcopy(model.state_dict()),
    ],
    ids=["module", "wrapped", "other dtype", "part", "list", "state"],
)
@pytest.mark.parametrize("delay", [0, 50])
def test_a_moving_average__gets_one_warning__and_is_not_changed(make: Callable[[Any], Any], delay: int, caplog) -> None:
    model = network(0)
    container = make(model)
    kept = tensors_of(container)
    copies = join(model, model)
    for step in range(1, delay + 3 * CHECK_EVERY_STEPS):
        follow(kept, model, 0.001 * (step > delay))
        before = [tensor.clone() for tensor in kept]
        copies.after_step(step)
        torch.testing.assert_close(kept, before, rtol=0, atol=0)
    assert caplog.text.count(WARNING) == 1
    assert "create it after join" in caplog.text


def test_a_moving_average_inside_the_model(caplog) -> None:
    model = nn.ModuleDict({"net": (net := network(0)), "ema": copy.deepcopy(net).requires_grad_(False)})
    copies = join(model, net)
    follow(tensors_of(model.ema), net, 0.01)
    copies.after_step(0)
    assert WARNING in caplog.text


def test_pytorchs_own_average__starts_from_the_runs_weights__and_gets_no_warning(caplog) -> None:
    model = network(0)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.999))
    copies = join(model, model)
    for step in range(1, 3 * CHECK_EVERY_STEPS):
        average.update_parameters(model)
        copies.after_step(step)
    assert distance(tensors_of(average), model) < 1e-6
    assert WARNING not in caplog.text


@pytest.mark.parametrize("at_the_start", [False, True])
def test_a_reference__keeps_its_weights__and_is_reported_if_the_run_starts_from_others(at_the_start, caplog) -> None:
    reference = copy.deepcopy(model := network(0))
    copies = join(model, model, at_the_start=at_the_start)
    for step in range(2 * FROZEN_STEPS):
        copies.after_step(step)
    assert distance(tensors_of(reference), network(0)) == 0
    assert caplog.text.count("has not received the run's weights") == at_the_start


def test_a_copy_that_the_script_drops__is_freed() -> None:
    kept = copy.deepcopy(model := network(0))
    copies = join(model, model)
    weight = weakref.ref(kept[0].weight)
    del kept
    copies.after_step(0)
    assert weight() is None


def test_other_tensors__get_no_warning__and_are_not_changed(caplog) -> None:
    model = network(0)
    twin, best, cast, norm = *(copy.deepcopy(model) for _ in range(3)), nn.BatchNorm1d(8)
    copies = join(model, model)
    cast.to(torch.bfloat16)
    follow(tensors_of(best), model, 0.9)
    with torch.no_grad():
        for each in (*twin.parameters(), *norm.parameters()):
            each += 0.01
    before = copy.deepcopy(others := [each.detach() for part in (twin, best, cast, norm) for each in part.parameters()])
    copies.after_step(0)
    torch.testing.assert_close(others, before, rtol=0, atol=0)
    assert WARNING not in caplog.text


def test_scan__does_not_disturb_a_thread_that_is_building_a_tuple(monkeypatch: pytest.MonkeyPatch) -> None:
    building = threading.Event()
    scanning = threading.Event()

    def items() -> Iterator[int]:
        building.set()
        scanning.wait()
        yield from range(100)

    def containers(_: Any, objects: list[Any]) -> list[list[Tensor]]:
        scanning.set()
        assert len(built.result()) == 100
        return []

    monkeypatch.setattr(f"{EarlyCopies.__module__}._CopyFinder._containers", containers)
    with ThreadPoolExecutor(1) as pool:
        built = pool.submit(tuple, items())
        building.wait()
        EarlyCopies(network(0))
    assert scanning.is_set()
