"""Things that go wrong only on a GPU. Each case runs in a process of its own, on the stand-in `cuda` device."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.exchange.model_fragments import LocalBuffers, ModelFragments
from atoll.learner.machine.events import ApplyMode, ApplyUpdate, Capture, CaptureSeed
from atoll.learner.pytorch.backend import TorchBackend
from atoll.learner.pytorch.checks.early_copies import EarlyCopies
from atoll.learner.pytorch.copy_path import choose_copies, self_check
from atoll.learner.pytorch.gpu import fragment_copies, streams
from atoll.learner.pytorch.local_model import LocalModel
from atoll.learner.pytorch.optim.decay import DecayReader
from atoll.learner.pytorch.optim.optimizers import OptimizerSteps
from atoll.learner.pytorch.parallel.collectives import collective_device
from atoll.learner.ranks.blocks import Share
from atoll.learner.step_values import StepValues
from atoll.plugin.trainers import batch_size
from atoll.protocol.plan import NO_PLAN
from atoll.tensors.layout import make_layout
from tests.support.devices import stand_in
from tests.support.devices.stand_in import late_accelerator, state
from tests.support.forked import run_forked
from tests.support.updates import update_of


def attach(model: nn.Module) -> tuple[TorchBackend, ModelFragments]:
    backend = TorchBackend(model)
    layout = make_layout(backend.specs(), 1)
    backend.gpu_copies = choose_copies(backend, layout, "bf16", None, 2**20)
    return backend, ModelFragments(backend, layout, "bf16", LocalBuffers(layout, "bf16"), backend.gpu_copies)


def exchange(model: nn.Module, after_join: Callable[[], object] = int) -> bool:
    """Train from 0 to 3, and merge that into an update of 0. Returns whether background copies were chosen."""
    backend, fragments = attach(model)
    fragments.apply(update_of(0, ApplyMode.ADOPT, subtract_sent=False))
    after_join()
    for tensor in model.state_dict().values():
        tensor.add_(3)
    fragments.begin_capture(0).finish()
    assert (fragments.theta(0) == 3).all()
    fragments.begin_apply(update_of(0, ApplyMode.REBASE, subtract_sent=True)).finish()
    assert not fragments.theta(0).any()
    return backend.gpu_copies is not None


def linear(device: str = "cuda:0") -> nn.Module:
    return nn.Linear(3, 3).to(device)


def unusual_models() -> None:
    torch._foreach_copy_ = mock.Mock(wraps=torch._foreach_copy_)
    assert exchange(nn.Sequential(linear().bfloat16(), linear(), linear().half()))
    assert all(tensor.is_cpu for call in torch._foreach_copy_.call_args_list for tensor in call.args[0])
    (with_cpu_buffer := linear()).register_buffer("mean", torch.ones(2))
    assert exchange(with_cpu_buffer)
    assert exchange(moved := linear(), moved.cpu)
    assert not exchange(nn.Sequential(linear(), linear("cuda:1")))


def another_gpu_than_the_first() -> None:
    assert exchange(linear("cuda:1"))
    assert state.contexts == {1}


def registration_fails() -> None:
    state.can_register = False
    assert exchange(linear())


def buffers_cannot_be_allocated() -> None:
    empty = torch.empty

    def scarce(*size: object, **options: object) -> torch.Tensor:
        if str(options.get("device")) == "cuda:0":
            raise torch.cuda.OutOfMemoryError
        return empty(*size, **options)

    assert exchange(linear(), mock.patch("torch.empty", scarce).start)


def arithmetic_is_wrong() -> None:
    rebase = fragment_copies.rebase
    fragment_copies.rebase = lambda *values: rebase(*values) * (1 + 2**-23)
    assert not exchange(linear())


def streams_are_missing() -> None:
    del torch.cuda.Stream
    assert not exchange(linear())


def user_chooses_plain_copies() -> None:
    os.environ["ATOLL_COPIES"] = "plain"
    assert not exchange(linear())
    os.environ["ATOLL_COPIES"] = "fast"
    with pytest.raises(ConfigError, match="ATOLL_COPIES='fast'"):
        attach(linear())


def default_process_group() -> None:
    """gloo stands in for NCCL: torch registers it for the accelerator only."""
    with (
        mock.patch("torch._C._get_accelerator", return_value=torch.device("cuda")),
        mock.patch("torch.accelerator.current_accelerator", return_value=torch.device("cuda")),
        mock.patch.dict(dist.Backend.default_device_backend_map, cuda="gloo"),
    ):
        dist.init_process_group(store=dist.HashStore(), rank=0, world_size=1)
    assert collective_device(None, linear("cuda:1")) == torch.device("cuda:1")
    assert collective_device(dist.new_group(backend="gloo"), linear()) == torch.device("cpu")


def trainer_counts_tokens() -> None:
    ids = torch.ones(2, 3, dtype=torch.int64).to("cuda:1")
    assert batch_size({"input_ids": ids, "attention_mask": ids}).device == ids.device, "it stays on the GPU"


def cuda_graphs() -> None:
    """A replay calls no hook, changes no tensor's version, and writes each loss into the same tensor."""
    model = linear()
    model.bias.grad = torch.zeros_like(model.bias)
    steps = OptimizerSteps([optimizer := torch.optim.SGD(model.parameters(), foreach=False)])
    for _ in range(3):
        model.bias.grad += 1
        assert not steps.ends_step(), "accumulation"
    assert all(steps.ends_step() for _ in range(3)), "recorded before join"
    with mock.patch.multiple(torch.cuda, is_initialized=lambda: True, is_current_stream_capturing=lambda: True):
        optimizer.step()
    assert all(steps.ends_step() for _ in range(3)), "recorded after join"
    for backend in (TorchBackend(model), attach(model)[0]):
        values = StepValues(backend.scalar)
        loss = torch.zeros(()).to("cuda:0")
        for value in (1, 3):
            values.add_batch(1, loss.fill_(value))
        assert values.end_step() == (2, 2.0)


def pinned_memory_is_freed_with_its_buffer() -> None:
    backend, _ = attach(linear())
    gc.collect()
    buffers = LocalBuffers(make_layout(backend.specs(), 1), "bf16", backend.gpu_copies)
    inbox = buffers.inbox(0, 8)
    before = len(state.pinned)
    buffers.free(0, 0)
    assert len(state.pinned) == before, "a copy may still use it"
    del inbox
    assert len(state.pinned) == before - 1


def parameters_are_offloaded_but_the_loss_is_not() -> None:
    values = StepValues(TorchBackend(linear("cpu")).scalar)
    for state.step in range(5):
        values.add_batch(1, torch.tensor(float(state.step)).to("cuda:0"))
        _, loss = values.end_step()
    assert loss == 3


def master_weights_are_offloaded() -> None:
    """As under ZeRO, each access to a parameter's master weights makes a copy on the GPU."""
    model = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(8)))
    for each in model.parameters():
        address = mock.Mock(start=0, numel=each.numel())
        each._hp_mapping = mock.Mock(lp_fragment_address=address, get_hp_fragment=partial(each.view(-1).to, "cuda:0"))
    local = LocalModel(TorchBackend(model), [], None)
    share = Share(layout := make_layout(local.specs, 8), local.holding.blocks)
    local.attach(share, mock.Mock(payload="bf16"), NO_PLAN, LocalBuffers(layout, "bf16"), {}, leads=False)
    local.begin(CaptureSeed()).finish()
    assert 0 < state.peak <= 3 * model[0].weight.nbytes


def memory_of_a_cuda_graph_is_not_spare() -> None:
    accelerator = streams.accelerator_of([torch.device("cuda:0")])
    before = accelerator.free_bytes()
    state.graph_pool = 2**31
    assert accelerator.free_bytes() == before - 2**31


def learning_rate_is_on_the_gpu() -> None:
    weight = nn.Parameter(torch.ones(2))
    optimizer = torch.optim.AdamW([weight], weight_decay=0.5)
    reader = DecayReader([optimizer], [("w", weight)])
    lr = torch.tensor(0.5).to("cuda:0")
    found = []
    optimizer.param_groups[0]["lr"] = lr
    weight.grad = torch.ones(2)
    for state.step in range(6):
        lr.fill_(0.5 if state.step < 3 else 0.25)
        with mock.patch("torch.optim.adam.adam"):  # its arithmetic would mix devices
            optimizer.step()
        found.append(reader.take().get("w"))
    assert (found, state.waits) == ([None, None, 0.25, 0.25, 0.25, 0.125], 0)


def update_of_a_rank_is_copied_beside_training() -> None:
    backend = TorchBackend(linear())
    local = LocalModel(backend, [], 2**20)
    share = Share(layout := make_layout(local.specs, 1), local.holding.blocks)
    local.attach(share, mock.Mock(payload="bf16"), NO_PLAN, LocalBuffers(layout, "bf16"), {}, leads=False)
    assert backend.gpu_copies is not None
    local.begin(ApplyUpdate(0, None, 0, ApplyMode.ADOPT, False)).finish()
    local.begin(Capture(mock.Mock(fragment=0, bits=16))).finish()
    copy = local.begin(ApplyUpdate(0, None, 0, ApplyMode.REBASE, True))
    local.fragments._worker.submit(int).result()
    assert not copy.ready, "the blocks have arrived, and the device has only begun to copy them"
    state.step += 1
    assert copy.ready


def an_event_comes_too_early() -> None:
    streams.CudaStream.record = lambda self: mock.Mock(late=mock.Mock())
    assert not exchange(linear())


WARNINGS = {
    memory_of_a_cuda_graph_is_not_spare: "",
    learning_rate_is_on_the_gpu: "",
    update_of_a_rank_is_copied_beside_training: "",
    pinned_memory_is_freed_with_its_buffer: "",
    parameters_are_offloaded_but_the_loss_is_not: "",
    master_weights_are_offloaded: "",
    an_event_comes_too_early: "using plain copies",
    unusual_models: "",
    another_gpu_than_the_first: "",
    registration_fails: "host memory cannot be registered",
    buffers_cannot_be_allocated: "",
    arithmetic_is_wrong: "after rebase differs from the CPU's); using plain copies",
    streams_are_missing: "using plain copies",
    user_chooses_plain_copies: "",
    default_process_group: "",
    trainer_counts_tokens: "",
    cuda_graphs: "",
}


def on_cuda(case: Callable[[], None]) -> int:
    stand_in.install("cuda")
    case()
    return 0


@pytest.mark.slow
@pytest.mark.parametrize("case", WARNINGS)
def test_on_cuda(case: Callable[[], None]) -> None:
    assert WARNINGS[case] in run_forked(on_cuda, case)


def test_self_check__finds_an_event_that_comes_too_early__and_draws_no_random_numbers() -> None:
    accelerator = late_accelerator(0, prompt=True)
    random_state = torch.get_rng_state()
    self_check(accelerator.device, accelerator, ["bfloat16", "float16", "float64"], "bf16")
    assert torch.equal(torch.get_rng_state(), random_state)
    accelerator.outbound.record = accelerator.training.record
    with pytest.raises(RuntimeError, match="with background copies on cpu, the contribution after adopt differs"):
        self_check(accelerator.device, accelerator, [], "bf16")


def test_weights_of_a_sleeping_vllm__are_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "vllm", mock.Mock())
    monkeypatch.setattr(gc, "get_objects", lambda: pytest.fail("the heap was searched"))
    EarlyCopies(linear("cpu"))
