"""A moving average that a script made before `join` stops the site if it would end wrong. No copy is ever changed."""

from __future__ import annotations

import contextlib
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

from atoll.errors import WasteError
from atoll.learner.pytorch.checks.early_copies import EarlyCopies

STOP = "a moving average that the script made before atoll.join.*create it after join"
STEPS = 400


def network(seed: int) -> nn.Sequential:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))
    nn.init.constant_(model[1].weight, 1.0 + seed)
    return model


def join(model: nn.Module, trained: nn.Module) -> EarlyCopies:
    copies = EarlyCopies(model)
    trained.load_state_dict(network(1).state_dict())
    copies.after_join()
    return copies


def train(copies: EarlyCopies, update: Callable[[int], None], steps: int = STEPS) -> None:
    for step in range(steps):
        update(step)
        copies.after_step(step, step / steps)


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
def test_a_slow_average__stops_the_site__and_is_not_changed(make: Callable[[Any], Any], delay: int) -> None:
    model = network(0)
    container = make(model)
    kept = tensors_of(container)
    expected = [tensor.detach().clone() for tensor in kept]

    def update(step: int) -> None:
        for tensors in (kept, expected):
            follow(tensors, model, 0.001 * (step > delay))

    with pytest.raises(WasteError, match=STOP):
        train(join(model, model), update)
    torch.testing.assert_close(kept, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("rate", "period", "steps", "stops"),
    [
        (0.1, 1, STEPS, False),
        (0.003, 1, STEPS, True),
        (0.003, 1, 10 * STEPS, False),
        (0.3, 25, STEPS, False),
        (0.03, 25, STEPS, True),
    ],
)
def test_an_average__stops_the_site_only_if_it_would_end_wrong(rate, period: int, steps: int, stops: bool) -> None:
    average = copy.deepcopy(model := network(0))

    def update(step: int) -> None:
        for parameter in model.parameters():
            parameter.data.add_(0.002 * torch.randn_like(parameter))
        follow(tensors_of(average), model, rate * (step % period == 0))

    with pytest.raises(WasteError, match=STOP) if stops else contextlib.nullcontext():
        train(join(model, model), update, steps)


def test_an_average_of_nearly_the_runs_weights__as_after_a_restart__trains_on() -> None:
    model = network(1)
    for parameter in model.parameters():
        parameter.data.mul_(1.03)
    average = copy.deepcopy(model)
    train(join(model, model), lambda _: follow(tensors_of(average), model, 0.001))


def test_an_average_that_is_loaded_after_join__trains_on() -> None:
    average = copy.deepcopy(model := network(0))
    copies = join(model, model)
    average.load_state_dict(network(2).state_dict())
    train(copies, lambda _: follow(tensors_of(average), model, 0.001))


@pytest.mark.parametrize("is_exchanged", [False, True])
def test_an_average_inside_the_model__stops_the_site_unless_the_run_has_replaced_it(is_exchanged: bool) -> None:
    model = nn.ModuleDict({"net": (net := network(0)), "ema": copy.deepcopy(net).requires_grad_(False)})
    copies = EarlyCopies(model)
    net.load_state_dict(network(1).state_dict())
    copies.after_join((model if is_exchanged else net).parameters())
    with contextlib.nullcontext() if is_exchanged else pytest.raises(WasteError, match=STOP):
        train(copies, lambda _: follow(tensors_of(model.ema), net, 0.001))


def test_pytorchs_own_average__starts_from_the_runs_weights__and_trains_on() -> None:
    model = network(0)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.999))
    train(join(model, model), lambda _: average.update_parameters(model))
    assert distance(tensors_of(average), model) < 1e-6


def test_a_copy_that_never_moves__keeps_its_weights__and_raises_no_alarm(caplog) -> None:
    unused = copy.deepcopy(model := network(0))
    train(join(model, model), lambda _: None)
    assert distance(tensors_of(unused), network(0)) == 0
    assert not caplog.text


def test_a_copy_that_the_script_drops__is_freed() -> None:
    kept = copy.deepcopy(model := network(0))
    copies = join(model, model)
    weight = weakref.ref(kept[0].weight)
    del kept
    copies.after_step(0, 0.0)
    assert weight() is None


def test_other_tensors__raise_no_alarm__and_are_not_changed() -> None:
    model = network(0)
    twin, best, cast, norm = *(copy.deepcopy(model) for _ in range(3)), nn.BatchNorm1d(8)
    copies = join(model, model)
    cast.to(torch.bfloat16)
    follow(tensors_of(best), model, 0.9)
    with torch.no_grad():
        for each in (*twin.parameters(), *norm.parameters()):
            each += 0.01
    before = copy.deepcopy(others := [each.detach() for part in (twin, best, cast, norm) for each in part.parameters()])
    train(copies, lambda _: None)
    torch.testing.assert_close(others, before, rtol=0, atol=0)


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
