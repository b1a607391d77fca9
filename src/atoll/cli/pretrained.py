"""Writes a model as a folder that Hugging Face's `from_pretrained` loads, for `atoll export --like`."""

from __future__ import annotations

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

from atoll.cli.console import warn
from atoll.common.units import count
from atoll.errors import ConfigError, LayoutError, require
from atoll.protocol.model_settings import RECIPE
from atoll.storage.checkpoints.merged_model import MergedModel, write_merged

WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.h5", "*.msgpack", "*.onnx", "*.index.json", ".*")
"""Files of a model folder that are not copied."""
OTHERS = ("*.json", "*.txt", "*.model", "*.jinja")
"""Files of a model on the hub that are copied."""
REMEDY = (
    "export a FILE without --like, build the model as your script does, then call atoll.load(model, FILE) and "
    "model.save_pretrained(DIR)"
)
NO_CONVERTER = "Atoll has no converter for {}; export without --like (docs/guide/programs.md#use-the-model)"
REMEDIES = {
    ".lora_": "for an adapter, give a folder with its adapter_config.json, such as a learner's output folder",
    ".attention_norm.": "for a model of torchtitan, give its recipe: --like MODULE:CONFIG",
    ".self_attention.linear_proj.": NO_CONVERTER.format("Megatron"),
    "token_embedder": NO_CONVERTER.format("MaxText"),
}
"""The remedy for a model that has this part in a tensor's name."""


class Pretrained:
    """Writes folders like the model `like`, at or below `to`. Raises ConfigError unless `to` is new."""

    def __init__(self, like: str, to: Path, file_bytes_max: int) -> None:
        if to.exists():
            raise ConfigError(f"to={str(to)!r} exists; give a new folder")
        require("torch", "atoll export --like")
        self._file_bytes_max = file_bytes_max
        if RECIPE.fullmatch(like) and not Path(like).is_dir():
            from atoll.integrations.torchtitan.export import Recipe

            self._save: Callable[[Path, Path, int], None] = Recipe(like).save
            return
        require("transformers", "atoll export --like")
        self._save = partial(_save_like, like, template := folder_of(like))
        if to.resolve().is_relative_to(template.resolve()):
            raise ConfigError(f"to={str(to)!r} is inside like={like!r}; give a folder outside it")

    def write(self, values: Path | MergedModel, folder: Path) -> Path:
        """Write a model file or a merged model to `folder`, which appears once it is complete. Return its path."""
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".export-", dir=folder.parent) as scratch:
            file = values if isinstance(values, Path) else write_merged(Path(scratch), values).path
            self._save(file, aside := Path(scratch) / "folder", self._file_bytes_max)
            (ordinary := Path(scratch) / "ordinary").touch()
            for weights in aside.rglob("*.safetensors"):  # safetensors ignores the umask, and locks out other users
                shutil.copymode(ordinary, weights)
            return aside.rename(folder)


def _save_like(like: str, template: Path, file: Path, folder: Path, file_bytes_max: int) -> None:
    model = merged_model(file, like, template)
    shutil.copytree(template, folder, ignore=shutil.ignore_patterns(*WEIGHTS, "checkpoint-*"))
    sizes = {"max_shard_size": file_bytes_max} if hasattr(type(model), "config_class") else {}
    model.save_pretrained(str(folder), **sizes)


def folder_of(like: str) -> Path:
    """Return a folder with the configuration and the tokenizer of a model, downloaded if `like` is on the hub."""
    from huggingface_hub import snapshot_download

    if Path(like).is_dir():
        return Path(like)
    try:
        return Path(snapshot_download(like, allow_patterns=OTHERS))
    except (OSError, ValueError) as error:
        raise ConfigError(f"like={like!r} is neither a folder nor a model on the hub ({_reason(error)})") from error


def merged_model(file: Path, like: str, template: Path) -> Any:
    """Return the model `like` with the values of `file`. Tensors that the file lacks keep theirs."""
    from atoll.learner.pytorch.load import load_tensors, reading

    with reading(file) as weights:
        names = weights.names()
        try:
            model = _build(like, template, names)
            # The run may have trained the model without its head.
            part = max(model, getattr(model, "base_model", model), key=lambda each: _prefixes(names, each)[0][1])
            left = load_tensors(part, weights, _inner_names(names, part), file)
        except (AttributeError, ImportError, LayoutError, OSError, RuntimeError, ValueError, SafetensorError) as error:
            remedy = next((text for part, text in REMEDIES.items() if any(part in name for name in names)), REMEDY)
            raise ConfigError(
                f"like={like!r} is not the model that the run trained ({_reason(error)}); {remedy}"
            ) from error
    if left and not hasattr(model, "peft_config"):  # an adapter's folder omits the base model anyway
        warn(f"the run did not train {count(len(left), 'tensor')} such as {left[0]!r}, which come from {like}")
    return model


def _build(like: str, template: Path, names: Sequence[str]) -> Any:
    """Return the model `like` in fp32. Only its own `save_pretrained` can rename tensors as its loader expects."""
    # Sentence Transformers number their modules.
    is_numbered = (template / "modules.json").exists() and all(name[0].isdigit() for name in names)
    build = _with_adapter if (template / "adapter_config.json").exists() else _transformer
    return (_sentence_transformer if is_numbered else build)(like).float()


def _transformer(like: str) -> Any:
    import transformers

    classes = transformers.AutoConfig.from_pretrained(like, trust_remote_code=False).architectures or ["None"]
    return getattr(transformers, classes[0]).from_pretrained(like)


def _with_adapter(like: str) -> Any:
    peft = import_module("peft")
    config = peft.PeftConfig.from_pretrained(like)
    return peft.get_peft_model(_transformer(config.base_model_name_or_path), config)


def _sentence_transformer(like: str) -> Any:
    return import_module("sentence_transformers").SentenceTransformer(like, device="cpu")


def _prefixes(names: Sequence[str], model: Any) -> list[tuple[str, int]]:
    """Return each prefix that maps tensor names to the model's, with its match count, most common first."""
    known = model.state_dict().keys()
    cuts = ((name[: dot.end()], name[dot.end() :]) for name in names for dot in re.finditer(r"^|\.", name))
    return Counter(prefix for prefix, rest in cuts if rest in known).most_common() or [("", 0)]


def _inner_names(names: Sequence[str], model: Any) -> dict[str, str]:
    """Map the names of a model to the stored ones, which have a prefix if it was inside a wrapper."""
    found = _prefixes(names, model)
    if not (prefix := found[0][0]):
        return {name: name for name in names}
    if len(found) > 1 and found[1][1] == found[0][1]:
        raise LayoutError(f"two submodules match it, {prefix[:-1]!r} and {found[1][0][:-1]!r}")
    if outer := sorted(name for name in names if not name.startswith(prefix)):
        omitted = f"{count(len(outer), 'tensor')} such as {outer[0]!r}"
        warn(f"exporting only the submodule {prefix[:-1]!r}; skipping {omitted}")
    return {name.removeprefix(prefix): name for name in names if name.startswith(prefix)}


def _reason(error: Exception) -> str:
    """Return the first line of an error, without a remedy."""
    return re.split("\n|; ", str(error).strip())[0]
