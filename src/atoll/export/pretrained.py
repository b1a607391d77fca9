"""Writes a model as a folder that Hugging Face's `from_pretrained` loads, for `atoll export --like`."""

import os
import re
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors import SafetensorError

from atoll.common.stdio import warn
from atoll.common.units import count
from atoll.errors import ConfigError, LayoutError, require
from atoll.export.from_config import lacks_weights, model_class, prepare_empty
from atoll.export.script_config import ScriptConfig
from atoll.plan.model_settings import RECIPE, export_conflict, program_hint
from atoll.plugin.converters import Converter, converter_for
from atoll.plugin.program import tokenizer_settings
from atoll.storage.checkpoints.merged_model import MergedModel, write_merged
from atoll.storage.models.weight_files import WeightFiles

SKIPPED_FILES = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.h5", "*.msgpack", "*.onnx", "*.index.json", ".*")
"""Files of a model folder that are not copied."""
DOWNLOADED_FILES = ("*.json", "*.txt", "*.model", "*.jinja")
"""Files of a model on the hub that are copied."""
REMEDY = (
    "export a FILE without --like, build the model as your script does, then call atoll.load(model, FILE) and "
    "model.save_pretrained(DIR)"
)
SAME_SETTINGS = "give a folder with the run's config and tokenizer, such as a learner's output folder"
TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "spiece.model", "vocab.json", "vocab.txt")
ADAPTER_REMEDY = "for an adapter, give a folder with its adapter_config.json, such as a learner's output folder"


class Pretrained:
    """Writes folders like the model `like`, at or below `to`. Raises ConfigError unless `to` is new."""

    def __init__(self, like: str, to: Path, file_bytes_max: int) -> None:
        if to.exists():
            raise ConfigError(f"to={str(to)!r} exists; give a new folder")
        require("torch", "atoll export --like")
        self._file_bytes_max = file_bytes_max
        if RECIPE.fullmatch(like) and not Path(like).is_dir():
            self._save: Callable[[Path, Path, int], None] = partial(_save_converted, converter_for(like))
            return
        require("transformers", "atoll export --like")
        template = folder_of(like)
        self._save = partial(_save_like, like, template)
        if to.resolve().is_relative_to(template.resolve()):
            raise ConfigError(f"to={str(to)!r} is inside like={like!r}; give a folder outside it")

    def write(self, values: Path | MergedModel, folder: Path) -> Path:
        """Write a model file or a merged model to `folder`, which appears once it is complete. Return its path."""
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".export-", dir=folder.parent) as scratch:
            file = values if isinstance(values, Path) else write_merged(Path(scratch), values).path
            unfinished = Path(scratch) / "folder"
            self._save(file, unfinished, self._file_bytes_max)
            # safetensors ignores the umask and locks out other users, so copy the mode of an ordinary file.
            ordinary_file = Path(scratch) / "ordinary"
            ordinary_file.touch()
            for weights in unfinished.rglob("*.safetensors"):
                shutil.copymode(ordinary_file, weights)
            return unfinished.rename(folder)


def _save_converted(converter: Converter, file: Path, folder: Path, file_bytes_max: int) -> None:
    from atoll.learner.pytorch.load import reading

    with reading(file) as weights:
        converter.check(weights.metadata.get("settings", ""))
    converter.save(file, folder, file_bytes_max)


def _save_like(like: str, template: Path, file: Path, folder: Path, file_bytes_max: int) -> None:
    from atoll.learner.pytorch.copies_on_disk import CopiesOnDisk

    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"  # CopiesOnDisk does not reach transformers' loading threads.
    with CopiesOnDisk(folder.parent):
        model = load_merged_model(file, like, template)
        shutil.copytree(template, folder, ignore=shutil.ignore_patterns(*SKIPPED_FILES, "checkpoint-*"))
        is_transformers_model = hasattr(type(model), "config_class")
        # Adapters and Sentence Transformers have no option to split their weights into several files.
        size_option = {"max_shard_size": file_bytes_max} if is_transformers_model else {}
        model.save_pretrained(str(folder), **size_option)


def folder_of(like: str) -> Path:
    """Return a folder with the configuration and the tokenizer of a model, downloaded if `like` is on the hub."""
    from huggingface_hub import snapshot_download

    if Path(like).is_dir():
        return Path(like)
    try:
        return Path(snapshot_download(like, allow_patterns=DOWNLOADED_FILES))
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"like={like!r} is neither a folder nor a model on the hub ({_first_clause(error)})"
        ) from error


def load_merged_model(file: Path, like: str, template: Path) -> Any:
    """Return the model `like` with the values of `file`. Tensors that the file lacks keep their pretrained values."""
    from atoll.learner.pytorch.load import map_tensors, reading

    with reading(file) as weights:
        names = weights.names()
        try:
            model, random_names = _build_model(like, template, weights)
            trained = _trained_part(model, names)
            untrained = map_tensors(trained, weights, _inner_names(names, trained), file)
            if valueless := random_names.intersection(untrained):
                raise LayoutError(f"neither has values for {min(valueless)!r}")
            if not hasattr(model, "peft_config"):
                model.float()
        except (AttributeError, ImportError, LayoutError, OSError, RuntimeError, ValueError, SafetensorError) as error:
            remedy = _remedy_for(names, program_hint(weights.metadata.get("settings", "")))
            raise ConfigError(
                f"like={like!r} is not the model that the run trained ({_first_clause(error)}); {remedy}"
            ) from error
        difference = _other_setting(weights.metadata.get("settings", ""), trained, names, template)
    if difference is not None:
        raise ConfigError(f"like={like!r} is not the model that the run trained: {difference}; {SAME_SETTINGS}")
    if not hasattr(model, "peft_config"):  # an adapter's folder omits the base model anyway
        _check_untrained(like, untrained, lacks_head=trained is not model)
    return model


def _check_untrained(like: str, untrained: Sequence[str], *, lacks_head: bool) -> None:
    """Warn of tensors that come from `like` instead of the run. Raises ConfigError if it has no values for them."""
    tensors = f"{count(len(untrained), 'tensor')} such as {untrained[0]!r}" if untrained else "the model's head"
    if (untrained or lacks_head) and lacks_weights(like):
        raise ConfigError(
            f"like={like!r} has no weights, and the run has no values for {tensors}; give a folder with a whole "
            "model, such as a learner's output folder"
        )
    if untrained:
        warn(f"the run did not train {tensors}, which come from {like}")


def _other_setting(trained_settings: str, model: Any, names: Sequence[str], template: Path) -> str | None:
    """Describe a setting of the model or its tokenizer for which the run would refuse a site."""
    from atoll.learner.pytorch.checks.settings import settings_of

    prefix, _ = _rank_prefixes(names, model)[0]
    settings = {prefix + name: value for name, value in settings_of(model).items()}
    return export_conflict(trained_settings, tokenizer_settings(_tokenizer_in(template)) | settings, "that model")


def _tokenizer_in(template: Path) -> Any:
    """Return the tokenizer that the export would copy; None if there is none."""
    import transformers

    if not any((template / name).exists() for name in TOKENIZER_FILES):
        return None  # Without these files, transformers would build an empty tokenizer.
    try:
        return transformers.AutoTokenizer.from_pretrained(template, trust_remote_code=False)
    except ImportError, OSError, ValueError:
        return None


def _trained_part(model: Any, names: Sequence[str]) -> Any:
    """Return the model, or its base if that matches more tensors. The run may have trained it without its head."""

    def match_count(candidate: Any) -> int:
        _, matches = _rank_prefixes(names, candidate)[0]
        return matches

    return max(model, getattr(model, "base_model", model), key=match_count)


def _remedy_for(names: Sequence[str], hint: str | None) -> str:
    if hint is None:
        return ADAPTER_REMEDY if any(".lora_" in name for name in names) else REMEDY
    if RECIPE.fullmatch(hint):
        return f"give its recipe: --like {hint}"
    return f"Atoll has no converter for {hint}; export without --like (docs/guide/programs.md#use-the-model)"


def _build_model(like: str, template: Path, weights: WeightFiles) -> tuple[Any, set[str]]:
    """Return the model `like` with the script's config, and the tensors that its weights lack, such as a new head.

    The model's `save_pretrained` is needed, because that may rename tensors.
    """
    # The tensors of a Sentence Transformer have names such as "0.auto_model.embeddings.weight".
    is_numbered = (template / "modules.json").exists() and all(name[0].isdigit() for name in weights.names())
    if is_numbered:
        return import_module("sentence_transformers").SentenceTransformer(like, device="cpu"), set()
    if (template / "adapter_config.json").exists():
        return _with_adapter(like), set()
    own_config = _config_of(like)
    script_config = ScriptConfig(weights.metadata.get("settings", ""), own_config.model_type)
    config = script_config.applied_to(own_config)
    kind = model_class(config, partial(_has_same_tensors, weights))
    random_names: set[str] = set()
    if lacks_weights(like):
        model = _on_meta_device(kind, config)
        prepare_empty(model, template)
    else:
        options = {"ignore_mismatched_sizes": config is not own_config, "output_loading_info": True}
        model, loading = kind.from_pretrained(like, config=config, **options)
        random_names = {*loading["missing_keys"], *(name for name, *_ in loading["mismatched_keys"])}
    script_config.set_generation(model)
    return model, random_names


def _on_meta_device(kind: Any, config: Any) -> Any:
    import torch

    with torch.device("meta"):
        return kind(config)


def _config_of(like: str) -> Any:
    import transformers

    return transformers.AutoConfig.from_pretrained(like, trust_remote_code=False)


def _has_same_tensors(weights: WeightFiles, kind: Any, config: Any) -> bool:
    """Return whether the files hold exactly this model. They have a tied tensor under only one of its names."""
    tensors = _on_meta_device(kind, config).state_dict(keep_vars=True)
    names = weights.names()
    if any(name not in tensors or tensors[name].shape != weights.shape(name) for name in names):
        return False
    return {id(tensors[name]) for name in names} == set(map(id, tensors.values()))


def _with_adapter(like: str) -> Any:
    peft = import_module("peft")
    config = peft.PeftConfig.from_pretrained(like)
    base = config.base_model_name_or_path
    kind = model_class(_config_of(base), fits=lambda *_: False)  # An adapter does not show its base's class.
    model = peft.get_peft_model(kind.from_pretrained(base), config)
    # Only what the adapter's folder holds needs fp32. That may include embeddings and biases of the base.
    saved_addresses = {tensor.data_ptr() for tensor in peft.get_peft_model_state_dict(model).values()}
    for tensor in model.state_dict(keep_vars=True).values():
        if tensor.is_floating_point() and tensor.data_ptr() in saved_addresses:
            tensor.data = tensor.data.float()
    return model


def _rank_prefixes(names: Sequence[str], model: Any) -> list[tuple[str, int]]:
    """Find the prefixes that a wrapper may have added to the model's tensor names.

    For example, the stored "net.head.weight" matches the model's "head.weight" with the prefix "net.". Returns each
    prefix with its number of matches, most common first.
    """
    model_names = model.state_dict().keys()
    counts: Counter[str] = Counter()
    for name in names:
        for boundary in re.finditer(r"^|\.", name):
            if name[boundary.end() :] in model_names:
                counts[name[: boundary.end()]] += 1
    return counts.most_common() if counts else [("", 0)]


def _inner_names(names: Sequence[str], model: Any) -> dict[str, str]:
    """Map the names of a model to the stored ones, which have a prefix if it was inside a wrapper."""
    (prefix, matches), *others = _rank_prefixes(names, model)
    if not prefix:
        return {name: name for name in names}
    submodule = prefix.removesuffix(".")
    for other_prefix, other_matches in others:
        if other_matches == matches:
            raise LayoutError(f"two submodules match it, {submodule!r} and {other_prefix.removesuffix('.')!r}")
    outside = sorted(name for name in names if not name.startswith(prefix))
    if outside:
        omitted = f"{count(len(outside), 'tensor')} such as {outside[0]!r}"
        warn(f"exporting only the submodule {submodule!r}; skipping {omitted}")
    return {name.removeprefix(prefix): name for name in names if name.startswith(prefix)}


def _first_clause(error: Exception) -> str:
    """Return the first line of an error, without a remedy."""
    return re.split("\n|; ", str(error).strip())[0]
