"""Signatures of frozen parameters, and what the syncer concludes from them."""

import pytest
import torch
from torch import nn

from atoll.errors import ConfigError
from atoll.learner.pytorch.checks.base_samples import _part, sample_base
from atoll.learner.pytorch.parallel.parallelism import GlobalNames
from atoll.learner.ranks.base_parts import Storage, signatures_of
from atoll.learner.ranks.regions import Region, flat_regions
from atoll.protocol.base_model import SIGNATURES_MAX, Signatures, base_conflict


def signatures(model: nn.Module, local_frozen: tuple[str, ...] = ()) -> Signatures:
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return signatures_of(sample_base(model, GlobalNames(model), trained, local_frozen))


def frozen_model(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Linear(48, 48) for _ in range(200)), nn.Linear(48, 2))
    model[:-1].requires_grad_(False)
    return model


@pytest.mark.parametrize(
    "dtypes", [(torch.float32,), (torch.bfloat16,), (torch.float16,), (torch.float16, torch.bfloat16)]
)
def test_frozen_parameters__are_alike_in_any_precision(dtypes: tuple[torch.dtype, ...]) -> None:
    model = frozen_model()
    ours = signatures(frozen_model())
    nn.init.zeros_(model[-1].weight)  # training changes these weights
    for dtype in dtypes:
        model = model.to(dtype)
    assert not base_conflict(signatures(model), ours)


def test_frozen_permutations_that_differ__are_noticed() -> None:
    models = nn.Linear(2, 2), nn.Linear(2, 2)
    for seed, model in enumerate(models):
        order = torch.randperm(16, generator=torch.Generator().manual_seed(seed))
        model.order = nn.Parameter(order, requires_grad=False)
    assert base_conflict(*map(signatures, models))


def test_one_frozen_tensor_that_differs__is_noticed() -> None:
    model = frozen_model()
    nn.init.normal_(model[57].weight)
    assert "('57.weight')" in base_conflict(signatures(model), signatures(frozen_model()))
    assert base_conflict(signatures(frozen_model(1)), signatures(frozen_model()))


@pytest.mark.slow
def test_what_peft_does_not_use__may_differ() -> None:
    """These are an adapter that is switched off, and the head that it has replaced."""
    import peft

    def adapted(seed: int, *, freezes_adapter: bool = False) -> nn.Module:
        model = frozen_model()[-3:]
        torch.manual_seed(seed)
        model[-1].reset_parameters()
        config = peft.LoraConfig(target_modules=["198", "199"], modules_to_save=["200"])
        model = peft.get_peft_model(model, config)
        model.add_adapter("reference", config)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(parameter.requires_grad and not (freezes_adapter and "lora_A" in name))
        return model

    assert len(signatures(adapted(1))) == 4
    assert not base_conflict(signatures(adapted(1)), signatures(adapted(2)))
    assert "lora_A.default" in base_conflict(*(signatures(adapted(seed, freezes_adapter=True)) for seed in (1, 2)))


def test_a_teacher__may_differ_only_if_the_script_says_so() -> None:
    model = frozen_model()
    model[0].reset_parameters()
    assert "local_frozen=" in base_conflict(signatures(frozen_model()), signatures(model))
    assert not base_conflict(signatures(frozen_model()), signatures(model, ("0.*",)))


def test_a_base_with_other_names__is_refused() -> None:
    assert "none of the run's" in base_conflict(signatures(frozen_model()), signatures(nn.Sequential(frozen_model())))


def test_a_compiled_model__has_the_same_signatures__and_gets_no_hook() -> None:
    model = frozen_model()
    assert signatures(torch.compile(model, backend="eager")) == signatures(frozen_model())
    assert not any(module._forward_pre_hooks for module in model.modules())


@pytest.mark.parametrize("shape", [(), (5,), (300,), (48, 7), (3, 40, 11)])
@pytest.mark.parametrize("ranks", [2, 7])
def test_a_sharded_tensor__has_the_signature_of_the_whole__however_many_replicas_hold_it(shape, ranks: int) -> None:
    whole = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    cuts = [whole.numel() * rank // ranks for rank in range(ranks + 1)]
    regions = [region for rank in range(ranks) for region in flat_regions(shape, cuts[rank], cuts[rank + 1])]
    parts = [_part("w", Storage.PLAIN, shape, region, region.of(whole)) for region in regions]
    assert signatures_of(parts + parts[:1]) == signatures_of(
        [_part("w", Storage.PLAIN, shape, Region.whole(shape), whole)]
    )


def test_a_model_with_many_tensors__has_a_limited_number_of_signatures() -> None:
    model = nn.ParameterList(torch.ones(2) for _ in range(SIGNATURES_MAX + 9)).requires_grad_(False)
    assert len(signatures(model)) == SIGNATURES_MAX


def test_a_frozen_parameter_in_an_unknown_format__does_not_hide_the_others() -> None:
    def signatures_with(seed: int, *, packed: bool) -> tuple[float, ...]:
        model = frozen_model(seed)
        model[0].extra = nn.Parameter(torch.ones(4, dtype=torch.uint8 if packed else None), requires_grad=False)
        return signatures(model)

    assert not base_conflict(signatures_with(0, packed=True), signatures_with(0, packed=False))
    assert base_conflict(signatures_with(1, packed=True), signatures_with(0, packed=False))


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
    ours = signatures(quantized_base(0, kind))
    for other in ("plain", kind):
        assert not base_conflict(ours, signatures(quantized_base(0, other)))
        assert base_conflict(ours, signatures(quantized_base(1, other)))


class UnknownFormat(torch.Tensor):
    view = reshape = take = None


@pytest.mark.parametrize("weight", [torch.ones(2, 2).as_subclass(UnknownFormat), torch.ones(2, 2, device="meta")])
def test_a_base_that_cannot_be_read__is_refused_until_the_script_waives_the_check(weight: torch.Tensor) -> None:
    model = nn.Linear(2, 2)
    model.weight = nn.Parameter(weight, requires_grad=False)
    with pytest.raises(ConfigError, match=r"those like 'weight' are offloaded or in an unknown format.*local_frozen="):
        signatures(model)
    assert signatures(model, ("*",)) == signatures(nn.Linear(2, 2)) == ()
