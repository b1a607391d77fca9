"""Marks of batches and of frozen parameters, and what the syncer concludes from them."""

from __future__ import annotations

import copy
import gc
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from atoll.learner.pytorch.checks.checksums import BATCHES, BatchChecksums, FrozenChecksums
from atoll.protocol.notice_rules import other_weights, same_order


def checksums_of(seed: int, batches: int = BATCHES, *, fixed: bool = False) -> tuple[int, ...]:
    model = nn.Linear(4, 4)
    marks = BatchChecksums(model)
    data = torch.Generator().manual_seed(seed)
    first = torch.randn(8, 4, generator=data)
    for _ in range(batches):
        model(first if fixed else torch.randn(8, 4, generator=data))
        model.eval()(torch.randn(8, 4))  # an evaluation must not count
        with torch.no_grad():
            model.train()(torch.randn(8, 4))
        marks.stepped()
    return marks.checksums


class Net(nn.Module):
    """Takes a picture in any of the usual ways."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Linear(28 * 28, 4))
        self.score = nn.Identity()

    def forward(self, x: Any = None, *, batch: dict[str, Any] | None = None) -> torch.Tensor:
        return self.net(x if batch is None else batch["image"])


FEEDS: dict[str, Callable[[Net], Callable[[torch.Tensor], torch.Tensor]]] = {
    "positional": lambda model: model,
    "keyword": lambda model: lambda x: model(x=x),
    "dict": lambda model: lambda x: model(batch={"image": x, "name": "a"}),
    "submodule": lambda model: lambda x: model.score(model.net(x).detach()) + model.net(x),
    "deeper submodule": lambda model: lambda x: model.net[1](x.flatten(1)),
    "compiled": lambda model: torch.compile(model, backend="eager", fullgraph=True),
    "compiled in place": lambda model: model.compile(backend="eager") or model,
    "compiled step": lambda model: torch.compile(lambda x: model(x).sum(), backend="eager", fullgraph=True),
}


@pytest.mark.parametrize("feed", FEEDS)
def test_pictures_with_an_empty_border__are_recognized__however_the_model_is_fed(feed: str) -> None:
    def checksums_of(seed: int) -> tuple[int, ...]:
        torch.manual_seed(seed)
        model = Net()
        marks, call = BatchChecksums(model), FEEDS[feed](model)
        for _ in range(BATCHES + 2):
            picture = torch.zeros(8, 1, 28, 28)
            picture[:, :, 8:20, 8:20] = torch.rand(8, 1, 12, 12)
            call(picture).sum().backward()
            marks.stepped()
        marks.close()
        assert not any(module._forward_pre_hooks for module in model.modules())
        return marks.checksums

    assert same_order(checksums_of(1), checksums_of(1))
    assert not same_order(checksums_of(1), checksums_of(2))


def test_texts_that_share_a_few_rows__are_not_the_same_data() -> None:
    def checksums_of(seed: int) -> tuple[int, ...]:
        model, data = nn.Embedding(256, 4), torch.Generator().manual_seed(seed)
        marks = BatchChecksums(model)
        for index in range(BATCHES):
            shared = torch.full((7, 128), index)
            model(torch.cat([shared, torch.randint(256, (1, 128), generator=data)]))
            marks.stepped()
        return marks.checksums

    assert same_order(checksums_of(1), checksums_of(1))
    assert not same_order(checksums_of(1), checksums_of(2))


def test_a_batch_is_not_kept_after_its_step() -> None:
    model, x = nn.Linear(4, 4), torch.randn(2, 4)
    marks, kept = BatchChecksums(model), weakref.ref(x)
    model(x)
    marks.stepped()
    del x
    gc.collect()
    assert kept() is None


def test_the_same_order_is_recognized__and_nothing_else() -> None:
    assert same_order(checksums_of(1), checksums_of(1))
    assert not same_order(checksums_of(1), checksums_of(2))
    assert not same_order(checksums_of(1, fixed=True), checksums_of(1, fixed=True)), (
        "one batch again and again has no order"
    )
    assert checksums_of(1, BATCHES - 1) == ()
    assert not same_order((), ())


def test_shifted_batches_are_another_order() -> None:
    marks = checksums_of(1)
    assert not same_order(marks, (*marks[1:], marks[0]))


def frozen_marks(model: nn.Module, call: Callable[[], object] | None = None) -> tuple[float, ...]:
    marks = FrozenChecksums(model)
    for _ in range(BATCHES + 1):
        if call is None:
            for module in model.modules():
                for hook in module._forward_pre_hooks.values():
                    hook(module, ())
        else:
            call()
        marks.stepped(compiled=False)
    assert not any(module._forward_pre_hooks for module in model.modules())
    return marks.checksums


def frozen_model(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(48, 48) for _ in range(200)), nn.Linear(48, 2))
    model[:-1].requires_grad_(False)
    return model


@pytest.mark.parametrize(
    "dtypes", [(torch.float32,), (torch.bfloat16,), (torch.float16,), (torch.float16, torch.bfloat16)]
)
def test_frozen_parameters__are_alike_in_any_precision(dtypes: tuple[torch.dtype, ...]) -> None:
    model, ours = frozen_model(), frozen_marks(frozen_model())
    nn.init.zeros_(model[-1].weight)  # training changes these weights
    for dtype in dtypes:
        model = model.to(dtype)
    assert not other_weights(frozen_marks(model), ours)


def test_one_frozen_tensor_that_differs__is_noticed() -> None:
    model = frozen_model()
    nn.init.normal_(model[57].weight)
    assert other_weights(frozen_marks(model), frozen_marks(frozen_model()))
    assert other_weights(frozen_marks(frozen_model(1)), frozen_marks(frozen_model()))


def test_frozen_parameters_that_the_model_does_not_use__may_differ() -> None:
    """As in PEFT: an adapter that is switched off, and the head that it has replaced."""

    def checksums_of(unused: float, used: float = 1.0) -> tuple[float, ...]:
        model = frozen_model()
        model.spare = nn.Linear(48, 2).requires_grad_(False)
        nn.init.normal_(model.spare.weight, std=unused)
        model[3].weight.data[:, ::2] *= used
        return frozen_marks(model, lambda: [layer(torch.randn(1, 48)) for layer in list(model)[:-1]])

    assert checksums_of(1.0)
    assert not other_weights(checksums_of(1.0), checksums_of(2.0))
    assert other_weights(checksums_of(1.0), checksums_of(1.0, used=-1.0))


def test_learners_that_use_other_parameters__are_not_compared() -> None:
    def checksums_of(seed: int, layers: int) -> tuple[float, ...]:
        model = frozen_model(seed)
        return frozen_marks(model, lambda: model[:layers](torch.randn(1, 48)))

    assert other_weights(checksums_of(0, 5), checksums_of(1, 5))
    assert not other_weights(checksums_of(0, 5), checksums_of(1, 6))


def test_a_frozen_parameter_in_an_unknown_format__does_not_hide_the_others() -> None:
    def checksums_of(seed: int, *, packed: bool) -> tuple[float, ...]:
        model = frozen_model(seed)
        model[0].extra = nn.Parameter(torch.ones(4, dtype=torch.uint8 if packed else None), requires_grad=False)
        return frozen_marks(model)

    assert not other_weights(checksums_of(0, packed=True), checksums_of(0, packed=False))
    assert other_weights(checksums_of(1, packed=True), checksums_of(0, packed=False))


def quantized_base(seed: int, kind: str) -> nn.Module:
    torch.manual_seed(seed)
    layers = [nn.Linear(64, 64, bias=False).requires_grad_(False) for _ in range(40)]
    model = nn.Sequential(nn.Linear(48, 64), *layers)
    if kind == "torchao":
        quantization = pytest.importorskip("torchao.quantization")
        quantization.quantize_(model[1:], quantization.Int8WeightOnlyConfig())
    elif kind != "plain":
        bnb = pytest.importorskip("bitsandbytes").nn
        for index, layer in enumerate(layers, 1):
            if kind == "int8":
                model[index] = bnb.Linear8bitLt(64, 64, bias=False, has_fp16_weights=False)
            else:
                model[index] = bnb.Linear4bit(64, 64, bias=False, quant_type=kind)
            model[index].load_state_dict(layer.state_dict())
    return model.to("cpu")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("kind", ["nf4", "fp4", "int8", "torchao"])
def test_quantized_parameters__are_like_their_original__and_unlike_another_model(kind: str) -> None:
    ours = frozen_marks(quantized_base(0, kind))
    for other in ("plain", kind):
        assert not other_weights(ours, frozen_marks(quantized_base(0, other)))
        assert other_weights(ours, frozen_marks(quantized_base(1, other)))


def test_nothing_is_compared__without_frozen_values() -> None:
    quantized = nn.Linear(2, 2)
    quantized.register_parameter("packed", nn.Parameter(torch.zeros(4, dtype=torch.uint8), requires_grad=False))
    assert frozen_marks(quantized) == frozen_marks(nn.Linear(2, 2)) == ()
    assert not other_weights((), frozen_marks(frozen_model()))


def test_copies_of_the_model__mark_nothing(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    marks = BatchChecksums(model)
    model(torch.randn(2, 4))
    torch.save(model, tmp_path / "model.pt")
    for copied in (copy.deepcopy(model), torch.load(tmp_path / "model.pt", weights_only=False)):
        copied(torch.randn(2, 4))
        assert all(hook.__self__.is_copy for hook in copied._forward_pre_hooks.values())
    for _ in range(BATCHES):
        assert marks.checksums == ()
        model(torch.randn(2, 4))
        marks.stepped()
    assert len(marks.checksums) == BATCHES
    assert not model._forward_pre_hooks


def test_a_model_that_is_compiled_later__is_compiled_once() -> None:
    graphs = []

    def backend(graph: Any, inputs: Any) -> Any:
        graphs.append(graph)
        return graph

    model = nn.Linear(4, 4)
    marks = BatchChecksums(model)
    compiled = torch.compile(model, backend=backend, fullgraph=True)
    for _ in range(2 * BATCHES):
        compiled(torch.randn(2, 4)).sum().backward()
        marks.stepped()
    assert len(marks.checksums) == BATCHES
    assert len(graphs) == 1
