"""Every kind of wrong argument to `join` gives a one-line error."""

from __future__ import annotations

import multiprocessing
import signal
import subprocess
import sys
from contextlib import suppress
from dataclasses import fields
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import atoll
from atoll.common.python_process import python_command
from atoll.errors import AtollError, ConfigError, JoinError
from atoll.learner.join import check_name, prepare_process
from atoll.learner.options import JoinOptions, check_waits
from atoll.learner.pytorch.checks.arguments import (
    check_model,
    check_optimizers,
    optimizers_of,
)
from atoll.learner.step_values import StepMetrics
from tests.support.step_values import SCALAR, step_values

MODEL = nn.Linear(2, 2)
SGD = torch.optim.SGD(MODEL.parameters(), lr=0.1)


def reported(tokens, loss):
    (values := step_values()).add_batch(tokens, loss)
    return values.end_step()


def tokens_of(tokens):
    return reported(tokens, None)[0]


def loss_of(loss):
    return reported(1, loss)[1]


def checked_metrics(given, metrics):
    metrics.add(given)
    return dict(metrics.pop())


class Wrapped:
    """As Fabric, DeepSpeed and apex make them: no torch optimizer, but with all that one has."""

    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def one_line(error: pytest.ExceptionInfo[AtollError]) -> None:
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("tokens", [
    7, np.int64(7), np.uint8(7), torch.tensor(7), torch.tensor([7], dtype=torch.int32), (torch.ones(9) > 0)[:7].sum(),
], ids=repr)  # fmt: skip
def test_tokens__of_any_kind_of_whole_number(tokens) -> None:
    assert tokens_of(tokens) == 7
    assert type(tokens_of(tokens)) is int


@pytest.mark.parametrize("tokens", [
    True, 1.5, "7", None, -1, 2**63, 10**30, torch.tensor(1.5), torch.tensor([1, 2]),
    torch.tensor(True), torch.tensor(7, device="meta"), [7],
], ids=repr)  # fmt: skip
def test_tokens__that_are_none(tokens) -> None:
    with pytest.raises(ConfigError, match="must be a whole number") as error:
        tokens_of(tokens)
    one_line(error)


def test_loss__a_number_or_one_value() -> None:
    for loss in (1, 1.5, np.float32(1.5), True):
        assert isinstance(loss_of(loss), float)
    tensor = torch.tensor([1.0])
    assert loss_of(tensor) == 1.0
    assert loss_of(None) is None
    for wrong in (torch.ones(3), "high", "0.5", b"0.5", [1.0, 2.0], MODEL, 10**400, -(10**5000),
                  torch.ones(1, device="meta"), torch.ones(1, dtype=torch.complex64)):  # fmt: skip
        with pytest.raises(ConfigError, match="loss") as error:
            loss_of(wrong)
        one_line(error)


def test_metrics__numbers_under_names_that_a_tracker_can_show() -> None:
    names = StepMetrics(SCALAR)
    tensor = torch.tensor(1.0)
    assert checked_metrics({"train/acc": 1, "grad_norm": tensor}, names) == {"train/acc": 1.0, "grad_norm": tensor}
    assert checked_metrics(None, names) == checked_metrics({}, names) == {}
    for wrong, words in (
        (1.5, "must be a dict"),
        ([("a", 1)], "must be a dict"),
        ({"a b": 1}, "'a b' in metrics must be 1 to 64"),
        ({"x" * 65: 1}, "1 to 64"),
        ({7: 1}, "the name 7"),
        ({"a": "high"}, "metrics\\['a'\\]='high' must be a number"),
        ({"a": None}, "None must be a number"),
        ({"a": 10**400}, "must be a number"),
        ({"a": torch.ones(2, 2)}, r"a tensor \[2, 2\] must be a number"),
        ({"a": np.ones((2, 2))}, "must be a number"),
        ({f"loss_{step}": 1 for step in range(31)}, "33 different names so far, and 32 are allowed"),
    ):
        with pytest.raises(ConfigError, match=words) as error:
            checked_metrics(wrong, names)
        one_line(error)


def made_in_inference_mode() -> nn.Module:
    with torch.inference_mode():
        return nn.Linear(2, 2)


def test_model__in_inference_mode__is_refused() -> None:
    with torch.inference_mode(), pytest.raises(ConfigError, match="call it outside") as error:
        check_model(MODEL)
    one_line(error)


class XlaParameter(nn.Parameter):
    is_xla = True


@pytest.mark.filterwarnings("ignore:`torch.jit:DeprecationWarning")
def test_model__that_is_none_or_not_ready() -> None:
    integers = nn.Linear(2, 2)
    integers.half_done = nn.Parameter(torch.ones(2, dtype=torch.complex64))
    empty = nn.Module()
    empty.weight = nn.Parameter(torch.ones(0, 3))
    for model, words in (
        (SGD, "takes .model, optimizer."),
        (nn.Linear, "call it"),
        (None, "not a torch.nn.Module"),
        (nn.LazyLinear(3), "forward pass"),
        (nn.Linear(2, 2, device="meta"), "load or initialize"),
        (nn.ParameterList([XlaParameter(torch.ones(2))]), "only with JAX"),
        (integers, "complex64"),
        (empty, "no values"),
        (torch.jit.ScriptModule(), "TorchScript"),
        (made_in_inference_mode(), "'weight' was made inside torch.inference_mode"),
    ):
        with pytest.raises(ConfigError, match=words) as error:
            check_model(model)
        one_line(error)
    check_model(MODEL)


def of_weights(*weights: torch.Tensor) -> nn.ParameterList:
    return nn.ParameterList([nn.Parameter(weight) for weight in weights])


def test_model__two_values_in_one_place_of_memory__are_refused() -> None:
    flat = torch.ones(12)
    for model, words in (
        (of_weights(torch.ones(1).expand(4)), "'0' has values that share memory"),
        (of_weights(flat.view(3, 4), flat.view(3, 4).t()), "'0' and '1' share memory"),
        (of_weights(flat[:8], flat[4:]), "'0' and '1' share memory"),
        (of_weights(flat, flat[1:2], flat[5:7]), "'0' and '1' share memory"),
        (of_weights(flat[::2], flat[:3]), "'0' and '1' share memory"),
        (of_weights(flat[:3], flat[::2]), "'0' and '1' share memory"),
        (of_weights(flat.view(3, 4)[:, :2], flat.view(3, 4)[:, 1:]), "'0' and '1' share memory"),
    ):
        with pytest.raises(ConfigError, match=words) as error:
            check_model(model)
        one_line(error)


def test_model__views_that_are_tied_or_lie_apart__are_taken() -> None:
    flat = torch.ones(12)
    check_model(of_weights(flat[:4], flat[4:8], flat[8:]))
    check_model(of_weights(flat, flat))
    check_model(of_weights(flat.view(3, 4)[:, :2], flat.view(3, 4)[:, 2:]))
    check_model(of_weights(flat[::2], flat[1::2]))
    check_model(of_weights(torch.ones(3, 4).t(), torch.tensor(1.0)))
    frozen = nn.Parameter(flat, requires_grad=False)
    check_model(nn.ParameterList([frozen, nn.Parameter(flat[4:8])]))


def test_optimizer__wrapped_and_listed_ones_are_taken() -> None:
    wrapped = Wrapped(SGD)
    assert optimizers_of(SGD) == [SGD]
    assert optimizers_of(wrapped) == [wrapped]
    assert optimizers_of([SGD, wrapped]) == [SGD, wrapped]
    assert optimizers_of(iter([SGD])) == [SGD]
    check_optimizers(MODEL, optimizers_of(wrapped))
    for wrong in (None, {"all": SGD}, torch.optim.SGD, MODEL, [], [None], "sgd", 3):
        with pytest.raises(ConfigError, match="has no param_groups") as error:
            optimizers_of(wrong)
        one_line(error)


def test_names_and_addresses__of_any_type() -> None:
    for name in ("", "a b", "ä", None, 3):
        with pytest.raises(ConfigError, match="name="):
            check_name(name)
    for wait in (-1, float("nan"), "60"):
        with pytest.raises(ConfigError, match="timeout_s"):
            check_waits(timeout_s=wait)


def test_spawned_worker__that_imports_the_script__is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multiprocessing.current_process(), "_inheriting", True, raising=False)
    with pytest.raises(JoinError, match="__main__"):
        prepare_process()


def test_children__see_the_standard_library_first(tmp_path) -> None:
    for name in ("queue", "token", "resource", "signal", "asyncio"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('shadowed')\n")
    (tmp_path / "ours.py").write_text("import asyncio, queue, token, atoll.agent.driver, sys; print(sys.argv[2:])\n")
    command = python_command("ours", "1", "two words")
    done = subprocess.run(
        command, cwd=tmp_path, env={"PYTHONPATH": str(tmp_path)}, capture_output=True, text=True, check=False
    )
    assert done.stdout == "['1', 'two words']\n", done.stderr


def test_agent__ignores_what_is_sent_to_the_whole_group() -> None:
    code = (
        "import os, signal; from atoll.common.python_process import ignore_signals, group_signals; ignore_signals(); "
        "[os.kill(os.getpid(), n) for n in group_signals() if n < 32]; print('alive')"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.stdout == "alive\n", done
    assert signal.SIGUSR1 not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


@pytest.mark.parametrize("value", [None, 5, -0.5, True, "", "x", b"x", ["a"], {}], ids=repr)
@pytest.mark.parametrize("field", [field.name for field in fields(JoinOptions)])
def test_join_options__a_value_of_any_type__works_or_is_a_config_error(field: str, value: object) -> None:
    default = getattr(JoinOptions(), field)
    with suppress(ConfigError):
        JoinOptions(**{field: value}).check()
        assert default is None or isinstance(value, type(default) | int), "it was accepted"


@pytest.mark.parametrize("wrong", [{"options": None}, {"options": {}}, {"options": JoinOptions}, {"address": 7700},
                                   {"address": b"127.0.0.1:1"}], ids=repr)  # fmt: skip
def test_join__options_or_address_of_another_type(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        atoll.join(MODEL, SGD, **wrong)


def test_a_child_process_finds_what_only_the_scripts_path_has(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bazel, PEX and `pip --target` extend sys.path in the script."""
    (tmp_path / "vendored.py").write_text("import queue\nprint('found', queue.Queue.__name__)")
    (tmp_path / "queue.py").write_text("raise RuntimeError('the standard library comes first')")
    monkeypatch.syspath_prepend(str(tmp_path))
    done = subprocess.run(python_command("vendored"), capture_output=True, text=True, check=False)
    assert done.stdout == "found Queue\n", done.stderr


@pytest.mark.parametrize(("package", "name"), [("keras.src.models", "Keras"), ("mlx.nn", "MLX")])
def test_an_unsupported_framework__is_named(package: str, name: str) -> None:
    """With its PyTorch backend, a model of Keras is a torch module too."""
    base = type("Model", (nn.Module,), {"__module__": package})
    with pytest.raises(ConfigError, match=f"{name} is not supported"):
        check_model(type("Mine", (base,), {})())
