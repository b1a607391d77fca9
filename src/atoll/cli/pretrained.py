"""Writes a model as a folder that Hugging Face's `from_pretrained` loads, for `atoll export --like`."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors import SafetensorError

from atoll.errors import ConfigError, LayoutError, require
from atoll.storage.merged_model import MergedModel, write_merged

WEIGHTS = ("*.safetensors", "*.bin", "*.pt", "*.pth", "*.h5", "*.msgpack", "*.onnx", "*.index.json", ".*")
"""Files of a model folder that are not copied."""
OTHERS = ("*.json", "*.txt", "*.model", "*.jinja")
"""Files of a model on the hub that are copied."""


class Pretrained:
    """Writes folders like the model `like`, at or below `to`. Raises ConfigError unless `to` is new."""

    def __init__(self, like: str, to: Path, shard_bytes: int) -> None:
        if to.exists():
            raise ConfigError(f"to={str(to)!r} exists; give a new folder")
        require("transformers", "atoll export --like")
        require("torch", "atoll export --like")
        self._like, self._template, self._shard_bytes = like, folder_of(like), shard_bytes
        if to.resolve().is_relative_to(self._template.resolve()):
            raise ConfigError(f"to={str(to)!r} is inside like={like!r}; give a folder outside it")

    def write(self, values: Path | MergedModel, folder: Path) -> Path:
        """Write a model file or a merged model to `folder`, which appears once it is complete. Return its path."""
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=".export-", dir=folder.parent) as scratch:
            file = values if isinstance(values, Path) else write_merged(Path(scratch), values)
            model, aside = merged_model(file, self._like), Path(scratch) / "folder"
            shutil.copytree(self._template, aside, ignore=shutil.ignore_patterns(*WEIGHTS))
            model.save_pretrained(aside, max_shard_size=self._shard_bytes)
            if (folder / "config.json").exists():  # a late merge has changed the model of a slot that we wrote
                shutil.rmtree(folder)
            return aside.rename(folder)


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
            f"like={like!r} is not the model that the run trained ({_reason(error)}); export a FILE without --like, "
            "build the model as your script does, with any adapters, then call atoll.load(model, FILE) and "
            "model.save_pretrained(DIR)"
        ) from error
    return model


def _reason(error: Exception) -> str:
    """Return the first line of an error, without a remedy."""
    return re.split("\n|; ", str(error).strip())[0]
