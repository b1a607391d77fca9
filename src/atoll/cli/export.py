"""`atoll export`."""

from __future__ import annotations

import re
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tyro
from safetensors import SafetensorError

from atoll.cli.arguments import parse
from atoll.errors import ConfigError, LayoutError, RunError, require
from atoll.storage.final_model import FILE

WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.h5", "*.msgpack", "*.onnx", "*.index.json", ".*")
"""Files of a model folder that are not copied."""
OTHERS = ("*.json", "*.txt", "*.model", "*.jinja")
"""Files of a model on the hub that are copied."""


@dataclass(frozen=True, kw_only=True)
class Export:
    """Write a run's model as a folder that Hugging Face's `from_pretrained` loads, with the configuration and the
    tokenizer of the model that you started from.
    """

    run: tyro.conf.Positional[Path]
    """Directory of the run, or a model file of `atoll pull`."""
    like: str
    """The model that you started from: a folder, or a name on the Hugging Face hub. If your script has added layers,
    such as a classifier, a folder that its model.save_pretrained wrote. Its weights fill in what was not trained."""
    to: Path
    """New folder to write."""
    shard_size: str = "5GB"
    """Largest size of a weight file."""


def main(argv: Sequence[str]) -> int:
    options = parse(Export, "export", argv)
    file = options.run / "model" / FILE if options.run.is_dir() else options.run
    if not file.is_file():
        raise RunError(f"{options.run} has no model yet; save one with: atoll pull {options.run} --to DIR")
    if options.to.exists():
        raise ConfigError(f"to={str(options.to)!r} exists; give a new folder")
    require("transformers", "atoll export")
    require("torch", "atoll export")
    folder = folder_of(options.like)
    if options.to.resolve().is_relative_to(folder.resolve()):
        raise ConfigError(f"to={str(options.to)!r} is inside like={options.like!r}; give a folder outside it")
    model = merged_model(file, options.like)
    shutil.copytree(folder, options.to, ignore=shutil.ignore_patterns(*WEIGHTS))
    try:
        model.save_pretrained(options.to, max_shard_size=options.shard_size)
    except ValueError as error:
        shutil.rmtree(options.to)
        raise ConfigError(f"shard_size={options.shard_size!r} is no size ({error}); give one such as 5GB") from error
    print(f"the model is in {options.to}; load it with from_pretrained({str(options.to)!r})")
    return 0


def folder_of(like: str) -> Path:
    """Return a folder with the configuration and the tokenizer of a model, downloaded if `like` is on the hub."""
    from huggingface_hub import snapshot_download

    if Path(like).is_dir():
        return Path(like)
    try:
        return Path(snapshot_download(like, allow_patterns=OTHERS))
    except (OSError, ValueError) as error:
        raise ConfigError(f"like={like!r} is neither a folder nor a model on the hub ({_reason(error)})") from error


def merged_model(file: Path, like: str) -> Any:
    """Return the model `like` with the values of `file`. Tensors that the file lacks keep theirs."""
    import transformers

    from atoll.learner.pytorch.load import load

    try:
        classes = transformers.AutoConfig.from_pretrained(like, trust_remote_code=False).architectures or ["None"]
        model = getattr(transformers, classes[0]).from_pretrained(like).float()
        load(model, file)
    except (AttributeError, ImportError, LayoutError, OSError, RuntimeError, ValueError, SafetensorError) as error:
        raise ConfigError(
            f"like={like!r} is not the model that the run trained ({_reason(error)}); build that one in Python as your "
            f"script does, with any adapters, then call atoll.load(model, {str(file)!r}) and model.save_pretrained(DIR)"
        ) from error
    return model


def _reason(error: Exception) -> str:
    """Return the first line of an error, without a remedy."""
    return re.split("\n|; ", str(error).strip())[0]
