"""`atoll export` writes what a run trained as a folder for `from_pretrained`, or says why it cannot."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from unittest.mock import Mock

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file, save_model
from transformers import (
    AutoTokenizer,
    BartConfig,
    BartForConditionalGeneration,
    BertConfig,
    BertForMaskedLM,
    BertForPreTraining,
    BertForSequenceClassification,
    BertLMHeadModel,
    BertModel,
    GenerationConfig,
    MixtralConfig,
    MixtralForCausalLM,
    PreTrainedModel,
    ViTConfig,
    ViTForImageClassification,
)

from atoll.cli.main import main
from atoll.control.following import Reading, RunActivity
from atoll.errors import RunError
from atoll.export.pretrained import load_merged_model
from atoll.learner.pytorch.checks.settings import settings_of
from atoll.learner.pytorch.flat import gather
from atoll.learner.pytorch.names import ModelTensors, specs_of
from atoll.plan.model_settings import HINT, with_settings
from atoll.plugin.program import tokenizer_settings
from atoll.protocol.messages import Version
from atoll.storage.checkpoints.merged_model import MergedModel
from atoll.storage.models.final_model import FinalFragment, export_model
from atoll.storage.models.initial_model import check_fits
from atoll.tensors.layout import make_layout
from tests.scripts.tiny_gpt2 import tiny_gpt2


def tiny_bart(seed: int = 0) -> PreTrainedModel:
    """Return a model that ties three embeddings, and a part of which ties them too."""
    torch.manual_seed(seed)
    layers = {
        f"{part}_{size}": 1 for part in ("encoder", "decoder") for size in ("layers", "attention_heads", "ffn_dim")
    }
    return BartForConditionalGeneration(BartConfig(vocab_size=8, d_model=4, max_position_embeddings=8, **layers))


def tiny_vit(seed: int = 0) -> PreTrainedModel:
    """Return a model whose tensors transformers 5 renames when it saves them."""
    torch.manual_seed(seed)
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
    return ViTForImageClassification(ViTConfig(**sizes, image_size=4, patch_size=2))


def small_mixtral(seed: int = 0) -> PreTrainedModel:
    """Return a model whose experts transformers fuses when it loads them, and splits when it saves them."""
    torch.manual_seed(seed)
    sizes = {"hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 2, "num_local_experts": 4}
    return MixtralForCausalLM(MixtralConfig(**sizes, vocab_size=256, num_attention_heads=2, num_key_value_heads=2))


def mapped_file_of(tensor: torch.Tensor) -> str:
    """Return the path of the file that backs a tensor's memory, or "" if that memory is anonymous."""
    for line in Path("/proc/self/maps").read_text().splitlines():
        start, stop = (int(address, 16) for address in line.split()[0].split("-"))
        if start <= tensor.data_ptr() < stop and "/" in line:
            return line[line.index("/") :]
    return ""


def export(model: torch.nn.Module, folder: Path, to: str = "out") -> int:
    """Export what a run of `model` would leave, like the model in `folder`/like; return the exit status."""
    tensors = ModelTensors(model)
    save_file({spec.name: tensors[spec.name].detach() for spec in specs_of(model)}, folder / "run.safetensors")
    return main(["export", str(folder / "run.safetensors"), "--like", str(folder / "like"), "--to", str(folder / to)])


def assert_exported(model: PreTrainedModel, folder: Path, to: str = "out") -> None:
    found = type(model).from_pretrained(folder / to).state_dict()
    assert found.keys() == model.state_dict().keys()
    assert len({each.stat().st_mode for each in (folder / to).glob("*.*")}) == 1, "the weights are not private"
    assert all(torch.equal(found[name], tensor) for name, tensor in model.state_dict().items())


@pytest.mark.parametrize("build", [tiny_gpt2, tiny_bart, tiny_vit])
def test_models_with_tied_or_renamed_tensors(build, tmp_path: Path) -> None:
    build(0).save_pretrained(tmp_path / "like")
    assert export(build(1), tmp_path) == 0
    assert_exported(build(1), tmp_path)


def tiny_bert(kind: type[PreTrainedModel], **settings: object) -> PreTrainedModel:
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
    return kind(BertConfig(**sizes, vocab_size=8, max_position_embeddings=8, **settings))


FROM_SCRATCH = {
    "gpt2": tiny_gpt2,
    "bart": tiny_bart,
    "vit": tiny_vit,
    "mixtral": small_mixtral,
    "masked": lambda: tiny_bert(BertForMaskedLM),
    "causal": lambda: tiny_bert(BertLMHeadModel, is_decoder=True),
    "two heads": lambda: tiny_bert(BertForPreTraining),
    "no head": lambda: tiny_bert(BertModel),
    "classifier": lambda: tiny_bert(BertForSequenceClassification, num_labels=3),
}


@pytest.mark.parametrize("names_class", [False, True])
@pytest.mark.parametrize("kind", FROM_SCRATCH)
def test_a_config_without_weights__is_enough(kind: str, names_class: bool, tmp_path: Path) -> None:
    model = FROM_SCRATCH[kind]()
    model.config.architectures = [type(model).__name__] if names_class else None
    model.config.save_pretrained(tmp_path / "like")
    assert export(model, tmp_path) == 0
    assert_exported(model, tmp_path)
    assert type(model.config).from_pretrained(tmp_path / "out").architectures == [type(model).__name__]


@pytest.mark.parametrize("has_weights", [False, True])
def test_a_config_that_ties_two_trained_tensors__is_refused(has_weights: bool, tmp_path: Path, capsys) -> None:
    tied = tiny_bert(BertForMaskedLM, architectures=["BertForMaskedLM"])
    (tied if has_weights else tied.config).save_pretrained(tmp_path / "like")
    assert export(tiny_bert(BertForMaskedLM, tie_word_embeddings=False), tmp_path) == 2
    assert "are one tensor in the model" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_a_config_without_weights__keeps_its_settings_for_generation(tmp_path: Path) -> None:
    model = tiny_gpt2()
    model.config.save_pretrained(tmp_path / "like")
    GenerationConfig(max_length=7).save_pretrained(tmp_path / "like")
    assert export(model, tmp_path) == 0
    assert GenerationConfig.from_pretrained(tmp_path / "out").max_length == 7


def test_a_config_without_weights__gives_no_random_tensor(tmp_path: Path, capsys) -> None:
    model = tiny_bert(BertForMaskedLM, architectures=["BertForMaskedLM"])
    model.config.save_pretrained(tmp_path / "like")
    del model.bert.embeddings.position_embeddings
    assert export(model, tmp_path) == 2
    assert "has no weights, and the run has no values for 1 tensor" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    ("trained", "hidden_size", "text"),
    [
        (BertForSequenceClassification, 4, "BertForMultipleChoice or BertForSequenceClassification"),
        (BertForMaskedLM, 8, "is not the model that the run trained"),
    ],
    ids=["two classes fit", "none fits"],
)
def test_a_class__is_not_guessed(trained: type, hidden_size: int, text: str, tmp_path: Path, capsys) -> None:
    model = tiny_bert(trained, num_labels=1)
    model.config.hidden_size = hidden_size
    model.config.save_pretrained(tmp_path / "like")
    assert export(model, tmp_path) == 2
    assert text in capsys.readouterr().err


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("run_dtype", [torch.float32, torch.bfloat16])
def test_large_tensors__are_saved_from_mapped_files(run_dtype: torch.dtype, tmp_path: Path, monkeypatch) -> None:
    def record_and_save(tensors: dict[str, torch.Tensor], *args, **options) -> None:
        files.update({name: mapped_file_of(tensor) for name, tensor in tensors.items() if tensor.dim() == 2})
        assert {tensor.dtype for tensor in tensors.values()} == {torch.float32}
        save_file(tensors, *args, **options)

    files: dict[str, str] = {}
    small_mixtral(0).bfloat16().save_pretrained(tmp_path / "like")
    model = small_mixtral(1).to(run_dtype)
    model.model.layers[0] = small_mixtral(0).bfloat16().model.layers[0].requires_grad_(False)
    monkeypatch.setattr("transformers.modeling_utils.safe_save_file", record_and_save)
    assert export(model, tmp_path) == 0
    assert_exported(model.float(), tmp_path)
    assert [name for name, file in files.items() if not file and not name.endswith(".gate.weight")] == []
    assert files["lm_head.weight"].endswith("run.safetensors") == (run_dtype is torch.float32)


@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
def test_an_adapter__only_what_its_folder_holds_becomes_fp32(tmp_path: Path) -> None:
    small_mixtral().bfloat16().save_pretrained(tmp_path / "base")
    base = MixtralForCausalLM.from_pretrained(tmp_path / "base")
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules=["q_proj", "embed_tokens"]))
    model.save_pretrained(tmp_path / "like")
    assert export(model, tmp_path) == 0
    expected = load_file(tmp_path / "like/adapter_model.safetensors")
    assert any(tensor.dtype is torch.bfloat16 for tensor in expected.values()), "the base's embedding is saved too"
    found = load_file(tmp_path / "out/adapter_model.safetensors")
    torch.testing.assert_close(found, {name: tensor.float() for name, tensor in expected.items()}, rtol=0, atol=0)
    merged = load_merged_model(tmp_path / "run.safetensors", str(tmp_path / "like"), tmp_path / "like")
    assert merged.lm_head.weight.dtype is torch.bfloat16


@pytest.mark.parametrize("build", [tiny_gpt2, small_mixtral], ids=["to fp32", "of experts"])
def test_a_full_disk__during_a_conversion__is_named(build, tmp_path: Path, monkeypatch, capsys) -> None:
    build().save_pretrained(tmp_path / "like")
    monkeypatch.setattr("atoll.learner.pytorch.copies_on_disk.COPY_BYTES_MIN", 1)
    full = Mock(side_effect=OSError(28, "No space left on device"))
    monkeypatch.setattr("atoll.learner.pytorch.copies_on_disk.TemporaryFile", full)
    assert export(build().bfloat16(), tmp_path) != 0
    assert "No space left on device; free some disk space" in capsys.readouterr().err.splitlines()[-1]
    assert not (tmp_path / "out").exists()


def test_a_folder_with_both_names_of_a_tied_tensor(tmp_path: Path) -> None:
    tiny_gpt2(0).save_pretrained(tmp_path / "like")
    file = tmp_path / "like" / "model.safetensors"
    weights = load_file(file)
    save_file(weights | {"lm_head.weight": weights["transformer.wte.weight"].clone()}, file, {"format": "pt"})
    assert export(tiny_gpt2(1), tmp_path) == 0
    assert_exported(tiny_gpt2(1), tmp_path)


def test_frozen_weights_come_from_an_old_folder(tmp_path: Path, capsys) -> None:
    base = tiny_gpt2(0)
    model = tiny_gpt2(1)
    base.save_pretrained(tmp_path / "like")
    (tmp_path / "like" / "model.safetensors").unlink()
    torch.save(base.state_dict(), tmp_path / "like" / "pytorch_model.bin")
    model.transformer.wpe = base.transformer.wpe.requires_grad_(False)
    (tmp_path / "like" / "checkpoint-5").mkdir()
    assert export(model, tmp_path) == 0
    assert_exported(model, tmp_path)
    assert "the run did not train 1 tensor such as 'transformer.wpe.weight'" in capsys.readouterr().err
    assert not (tmp_path / "out" / "checkpoint-5").exists()


@pytest.mark.parametrize(
    ("made_by", "remedy"),
    [("recipes:small", "give its recipe: --like recipes:small"), ("OLMo", "no converter for OLMo")],
)
def test_the_model_of_a_pretraining_program__gets_its_remedy(made_by, remedy, tmp_path: Path, capsys) -> None:
    tiny_gpt2().save_pretrained(tmp_path / "like")
    file = tmp_path / "run.safetensors"
    save_file({"other": torch.zeros(1)}, file, {"settings": with_settings("", {HINT: made_by})})
    assert main(["export", str(file), "--like", str(tmp_path / "like"), "--to", str(tmp_path / "out")]) == 2
    assert remedy in capsys.readouterr().err


CONVERTER = """
from atoll.errors import ConfigError
class Converter:
    def __init__(self, like):
        if like != "lab:recipe":
            raise ConfigError("it is not the lab's")
    def save(self, file, folder, file_bytes_max):
        if file.stem == "crash":
            raise KeyError("head")
        if file.stem != "nothing":
            (folder / "converted").touch()
class FileConverter:
    def __init__(self, like):
        raise FileNotFoundError(like)
"""
CONVERTER_ENTRIES = """
[atoll.converters]
absent = absent:Converter
file = lab_export:FileConverter
lab = lab_export:Converter
"""


def test_a_packages_converter__is_found_beside_a_broken_one(tmp_path: Path, monkeypatch, capsys) -> None:
    (metadata := tmp_path / "lab-1.0.dist-info").mkdir()
    (metadata / "entry_points.txt").write_text(CONVERTER_ENTRIES)
    (tmp_path / "malformed-1.0.dist-info").mkdir()
    (tmp_path / "malformed-1.0.dist-info/entry_points.txt").write_text("[console_scripts]\nno sign")
    (tmp_path / "lab_export.py").write_text(CONVERTER)
    monkeypatch.syspath_prepend(tmp_path)
    save_file({"weight": torch.zeros(1)}, file := tmp_path / "run.safetensors")
    assert main(["export", str(file), "--like", "lab:recipe", "--to", str(tmp_path / "out")]) == 0
    assert (tmp_path / "out/converted").exists()
    assert main(["export", str(file), "--like", "lab:typo", "--to", str(tmp_path / "typo")]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "absent:Converter is broken" in line
    assert "lab_export:FileConverter is broken" in line
    assert "it is not the lab's" in line
    for name, error in (("crash", "is broken (KeyError('head'))"), ("nothing", "has written no file")):
        file = file.rename(file.with_stem(name))
        assert main(["export", str(file), "--like", "lab:recipe", "--to", str(tmp_path / name)]) == 2
        assert error in capsys.readouterr().err


def test_a_model_inside_a_wrapper(tmp_path: Path, capsys) -> None:
    tiny_gpt2(0).save_pretrained(tmp_path / "like")
    assert export(torch.nn.ModuleDict({"net": tiny_gpt2(1), "probe": torch.nn.Linear(2, 2)}), tmp_path) == 0
    assert_exported(tiny_gpt2(1), tmp_path)
    assert "only the submodule 'net'; skipping 2 tensors such as 'probe.bias'" in capsys.readouterr().err
    assert export(torch.nn.ModuleDict({"backbone": tiny_gpt2(2).transformer}), tmp_path, "headless") == 0
    assert_exported(tiny_gpt2(2), tmp_path, "headless")
    assert export(torch.nn.ModuleDict({"actor": tiny_gpt2(1), "critic": tiny_gpt2(2)}), tmp_path, "both") == 2
    assert "two submodules match it, 'actor' and 'critic'" in capsys.readouterr().err


def test_what_cannot_be_exported(tmp_path: Path, capsys) -> None:
    tiny_gpt2().save_pretrained(tmp_path / "like")
    resized = tiny_gpt2()
    resized.resize_token_embeddings(70)
    assert export(resized, tmp_path) == 2
    message = capsys.readouterr().err.splitlines()[-1]
    assert "'transformer.wte.weight' is [70, 32]" in message
    assert message.endswith("and model.save_pretrained(DIR)")
    (tmp_path / "like" / "old").mkdir()
    assert export(tiny_gpt2(), tmp_path, "like/old/new") == 2
    assert "give a folder outside it" in capsys.readouterr().err


@pytest.mark.parametrize(("options", "folder"), [([], "out"), (["--every", "1s", "--keep", "1"], "out/model-00000002")])
def test_a_run_in_progress(tmp_path: Path, monkeypatch, options: list[str], folder: str) -> None:
    def reading(slot: int) -> Reading:
        model = tiny_gpt2(slot)
        layout = make_layout(specs_of(model), 1)
        data = gather(ModelTensors(model), layout.fragments[0]).numpy().data.cast("B")
        activity = RunActivity.OVER if slot == 2 else RunActivity.RUNNING
        return Reading.of(MergedModel("r", slot, (Version(1, slot),), layout, "fp32", lambda _: data), activity)

    readings = [reading(1), reading(2)] if options else [reading(2)]
    monkeypatch.setattr(
        "atoll.export.exporter.open_feed", lambda source, scratch: Mock(next_model=Mock(side_effect=readings))
    )
    monkeypatch.chdir(tmp_path)
    tiny_gpt2(0).save_pretrained("like")
    assert main(["export", "--like", "like", "--to", "out", *options]) == 0
    assert list(tmp_path.glob("out/**/config.json")) == [tmp_path / folder / "config.json"]
    assert_exported(tiny_gpt2(2), tmp_path, folder)


def test_a_sharded_final_model__is_read_by_from_pretrained_and_by_like(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("atoll.storage.models.model_writer.FILE_BYTES_MAX", 10_000)
    model = tiny_gpt2(1)
    folder = tmp_path / "model"
    layout = make_layout(specs_of(model), 3)
    finals = [FinalFragment(Version(1, 1), gather(ModelTensors(model), each).numpy(), "") for each in layout.fragments]
    assert export_model(folder, "r", layout, finals) == folder
    tiny_gpt2(0).save_pretrained(tmp_path / "like")
    assert main(["export", str(folder), "--like", str(tmp_path / "like"), "--to", str(tmp_path / "out")]) == 0
    assert_exported(model, tmp_path)
    model.config.save_pretrained(folder)
    assert_exported(model, tmp_path, "model")


def test_init__a_model_whose_tensors_were_renamed(tmp_path: Path) -> None:
    model = tiny_vit()
    file = tmp_path / "model.safetensors"
    layout = make_layout(specs_of(model), 1)
    save_file({f"old.{name}": tensor for name, tensor in model.state_dict().items()}, file)
    with pytest.raises(RunError, match="save_model"):
        check_fits(file, layout)
    save_model(model, str(file))
    check_fits(file, layout)


def export_with_settings(model: torch.nn.Module, tokenizer: object, folder: Path) -> int:
    """Export a file with the settings that a learner of this model would have sent."""
    tensors = ModelTensors(model)
    settings = with_settings("a tag", tokenizer_settings(tokenizer) | settings_of(model))
    values = {spec.name: tensors[spec.name].detach() for spec in specs_of(model)}
    save_file(values, folder / "run.safetensors", {"settings": settings})
    return main(
        ["export", str(folder / "run.safetensors"), "--like", str(folder / "base"), "--to", str(folder / "out")]
    )


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("difference", [None, "activation_function", "vocabulary"])
def test_an_export__is_refused_for_what_refuses_a_site(base: Path, capsys, difference: str, is_wrapped: bool) -> None:
    model = tiny_gpt2()
    tokenizer = AutoTokenizer.from_pretrained(base)
    if difference == "activation_function":
        model.config.activation_function = "relu"
    if difference == "vocabulary":
        tokenizer.add_tokens(["<new>"])
    trained = torch.nn.ModuleDict({"net": model}) if is_wrapped else model
    status = export_with_settings(trained, tokenizer, base.parent)
    assert (status, (base.parent / "out").exists()) == ((0, True) if difference is None else (2, False))
    if difference is not None:
        assert re.search(f"{difference} is .* in the run and .* in that model", capsys.readouterr().err)
