"""Converts a run's model for Hugging Face's `from_pretrained`, with torchtitan's own converter."""

import importlib
import json
import logging
import os
import re
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from atoll.errors import ConfigError
from atoll.integrations.torchtitan.settings import settings_of
from atoll.learner.pytorch.load import reading

LAYER = re.compile(r"layers\.\d+\.")
TOKENIZER_FILES = ("token*", "special_tokens*", "vocab*", "merges*", "*.jinja", "generation_config.json")
EMBEDDING = "tok_embeddings.weight"
HEAD = "lm_head.weight"
SCALING_FIELDS = ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings")


class TitanRecipe:
    """The model of a recipe, given as MODULE:CONFIG. Raises ConfigError if it cannot be converted."""

    def __init__(self, like: str) -> None:
        module, _, name = like.partition(":")
        sys.path.insert(0, os.getcwd())  # `python -m torchtitan.train` finds recipes there too.
        logging.disable(logging.WARNING)  # A recipe's warnings concern only training.
        try:
            config = getattr(importlib.import_module(module), name)()
            self._model = config.model
            self._assets = Path(config.hf_assets_path)
        except Exception as error:  # The user's code may raise anything.
            raise ConfigError(
                f"like={like!r} is not a torchtitan recipe ({error}); export in the environment that you train in"
            ) from error
        finally:
            logging.disable(logging.NOTSET)
        with torch.device("meta"):
            model = self._model.build()
        adapter = type(model).state_dict_adapter_cls
        if adapter is None:
            raise ConfigError(f"torchtitan has no converter for {type(model).__name__}; export without --like")
        self._like = like
        self.settings = settings_of(self._model)
        self.tokenizer = self._load_tokenizer()
        self._adapter = adapter(self._model, None)
        self._shapes = {name: tuple(tensor.shape) for name, tensor in model.state_dict().items()}
        self._config = self._llama_config() if type(model).__name__ == "Llama3Model" else self._stored_config()

    def save(self, file: Path, folder: Path, file_bytes_max: int) -> None:
        """Write a model's file or folder to an empty folder. Memory holds one layer and one file at a time."""
        # Write under temporary names first, because the final names include the total number of files.
        parts = []
        for number, tensors in enumerate(self._parts(file, file_bytes_max), 1):
            parts.append(self._save_part(tensors, folder / str(number)))
        weight_map = {}
        for number, part in enumerate(parts, 1):
            name = f"model-{number:05d}-of-{len(parts):05d}.safetensors"
            (folder / str(number)).rename(folder / name)
            weight_map.update(dict.fromkeys(part, name))
        total_bytes = sum(sum(part.values()) for part in parts)
        index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=1))
        (folder / "config.json").write_text(json.dumps(self._config, indent=1))
        self._copy_tokenizer(folder)

    def _copy_tokenizer(self, folder: Path) -> None:
        for pattern in TOKENIZER_FILES:
            for path in self._assets.glob(pattern):
                if path.is_file():
                    shutil.copyfile(path, folder / path.name)

    @staticmethod
    def _save_part(tensors: dict[str, torch.Tensor], path: Path) -> dict[str, int]:
        save_file(tensors, path, {"format": "pt"})
        return {name: tensor.nbytes for name, tensor in tensors.items()}

    def _parts(self, file: Path, file_bytes_max: int) -> Iterator[dict[str, torch.Tensor]]:
        """Yield the converted tensors of one output file at a time."""
        part = dict[str, torch.Tensor]()
        size_bytes = 0
        for layer in self._layers(file):
            for name, tensor in self._adapter.to_hf(layer).items():
                if part and size_bytes + tensor.nbytes > file_bytes_max:
                    yield part
                    part.clear()  # The caller still refers to it while the next one fills.
                    size_bytes = 0
                part[name] = tensor.clone(memory_format=torch.contiguous_format)  # Fused tensors share their memory.
                size_bytes += tensor.nbytes
        yield part

    def _layers(self, file: Path) -> Iterator[dict[str, torch.Tensor]]:
        """Yield the tensors layer by layer, as pipeline stages pass them to the converter."""
        is_tied = getattr(self._model, "enable_weight_tying", False)
        names_by_layer = defaultdict(list)
        with reading(file) as weights:
            # The run may store a tied tensor under either name, but the converter expects the embedding's name.
            stored = {EMBEDDING if is_tied and name == HEAD else name: name for name in weights.names()}
            names = stored.keys() | self._shapes.keys()
            if is_tied:
                names.discard(HEAD)
            for name in sorted(names):
                self._check_shape(name, weights.shape(stored[name]) if name in stored else None)
                layer = LAYER.match(name)
                names_by_layer[None if layer is None else layer.group()].append(name)
            for layer_names in names_by_layer.values():
                yield {name: weights.get_tensor(stored[name]) for name in layer_names}

    def _check_shape(self, name: str, in_run: tuple[int, ...] | None) -> None:
        in_recipe = self._shapes.get(name)
        if in_run != in_recipe:
            shapes = f"{in_run or 'missing'} in the run and {in_recipe or 'missing'} in the recipe"
            raise ConfigError(f"like={self._like!r} is not the recipe of this run: {name} is {shapes}")

    def _llama_config(self) -> dict[str, Any]:
        """Build Hugging Face's config from the recipe.

        The config beside the tokenizer may describe another model size.
        """
        model = self._model
        layer = self._model.layers[0]
        attention = layer.attention
        rope = layer.attention.rope
        if rope.scaling is not None and not _is_llama_scaling(rope.scaling):
            return self._stored_config()
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "vocab_size": model.vocab_size,
            "hidden_size": model.dim,
            "intermediate_size": self._shapes["layers.0.feed_forward.w2.weight"][-1],
            "num_hidden_layers": len(model.layers),
            "num_attention_heads": attention.n_heads,
            "num_key_value_heads": attention.n_kv_heads or attention.n_heads,
            "head_dim": rope.dim,
            "max_position_embeddings": rope.max_context_length,
            "rms_norm_eps": model.norm.eps,
            "rope_theta": float(rope.theta),
            "rope_scaling": None if rope.scaling is None else _llama_scaling(rope.scaling),
            "tie_word_embeddings": model.enable_weight_tying,
        } | self._special_tokens()

    def _load_tokenizer(self) -> Any:
        """Return the tokenizer in the recipe's assets; None if they have none."""
        tokenizers = importlib.import_module("torchtitan.components.tokenizer")
        try:
            return tokenizers.HuggingFaceTokenizer(tokenizer_path=str(self._assets))
        except OSError:
            return None

    def _special_tokens(self) -> dict[str, int | None]:
        if self.tokenizer is None:
            raise ConfigError(f"hf_assets_path={str(self._assets)!r} has no tokenizer; copy it from a site")
        return {"bos_token_id": self.tokenizer.bos_id, "eos_token_id": self.tokenizer.eos_id}

    def _stored_config(self) -> dict[str, Any]:
        """Return the config from the recipe's assets, after checking that it fits. torchtitan cannot convert one."""
        model = self._model
        path = self._assets / "config.json"
        try:
            config = dict(json.loads(path.read_text()))
        except (OSError, ValueError, TypeError) as error:
            raise ConfigError(f"{path} cannot be read; put Hugging Face's configuration of this model there") from error
        ropes = [getattr(getattr(layer, "attention", None), "rope", None) for layer in model.layers]
        in_recipe = {
            "hidden_size": {model.dim},
            "num_hidden_layers": {len(model.layers)},
            "rope_theta": {rope.theta for rope in ropes if rope},
        }
        in_file = config | (config.get("rope_parameters") or {})
        for name, values in in_recipe.items():
            value = in_file.get(name)
            if values and value not in (None, *values):
                raise ConfigError(f"{name} is {value} in {path} and {min(values)} in the recipe; correct that file")
        return config


def _is_llama_scaling(scaling: Any) -> bool:
    return type(scaling).__name__ == "Llama3ScalingConfig"


def _llama_scaling(scaling: Any) -> dict[str, Any]:
    """Return Hugging Face's `rope_scaling` for Llama 3's scaling."""
    return {"rope_type": "llama3"} | {name: getattr(scaling, name) for name in SCALING_FIELDS}
