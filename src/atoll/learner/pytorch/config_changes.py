"""Finds what a script has set in the configuration of a model of Transformers, so that an export can keep it."""

import contextlib
from collections.abc import Mapping
from typing import Any

from torch import nn

from atoll.learner.pytorch.names import modules_of
from atoll.plan.saved_config import SAVED, saved_text

SITE_KEYS = frozenset({"dtype", "torch_dtype", "quantization_config", "use_cache", "gradient_checkpointing"})
"""Keys that only serve a site's training."""
OMITTED_KEYS = SITE_KEYS | {"transformers_version", "architectures", "vocab_size"}
"""Another vocabulary needs another tokenizer too, so an export must keep refusing it."""


def config_changes(model: nn.Module) -> dict[str, str]:
    """Return the entries of plan/saved_config.py for each outermost model of Transformers in `model`.

    The shortest come first, because the line of settings may have no room for long ones, such as thousands of labels.
    """
    entries: dict[str, str] = {}
    outer_prefixes: list[str] = []
    for prefix, module in modules_of(model):
        is_transformers_model = hasattr(type(module), "can_generate") and hasattr(type(module), "config_class")
        if not is_transformers_model or prefix.startswith(tuple(outer_prefixes)):
            continue
        outer_prefixes.append(prefix)
        for name, changes in (("config", _model_changes(module)), ("generation_config", _generation_changes(module))):
            for key, value in changes.items():
                with contextlib.suppress(TypeError):  # `save_pretrained` could not write this value either.
                    entries[f"{SAVED}{prefix}{name}.{key}"] = saved_text(value)
    return dict(sorted(entries.items(), key=lambda entry: len(entry[1])))


def _model_changes(model: Any) -> dict[str, Any]:
    config = model.config
    changes = _changes(config.to_dict(), _original_values(type(config), config.name_or_path))
    changes["model_type"] = config.model_type
    # The config names the base model's class, which may have another head. Without a head, `--like` supplies one.
    kind = next((kind for kind in type(model).__mro__ if kind.__module__.startswith("transformers.models.")), None)
    if kind is not None and model.base_model is not model and not kind.__name__.endswith("PreTrainedModel"):
        changes["architectures"] = [kind.__name__]
    return changes


def _generation_changes(model: Any) -> dict[str, Any]:
    config = getattr(model, "generation_config", None)
    if config is None:
        return {}
    return _changes(config.to_dict(), _original_values(type(config), model.config.name_or_path))


def _original_values(kind: Any, base: str) -> dict[str, Any]:
    """Return the values of the base model's config if this machine has it, or else the defaults of its class."""
    loaders = [lambda: kind.from_pretrained(base, local_files_only=True), kind] if base else [kind]
    for load in loaders:
        # Configs validate with any kind of error, and one that combines several models has no defaults.
        with contextlib.suppress(Exception):
            return dict(load().to_dict())
    return {}


def _changes(values: Mapping[str, Any], original: Mapping[str, Any]) -> dict[str, Any]:
    changes = {}
    for key, value in values.items():
        old = original.get(key)
        if key in OMITTED_KEYS or key.startswith("_") or value == old:
            continue
        is_config_of_part = isinstance(value, Mapping) and isinstance(old, Mapping) and "model_type" in old
        changes[key] = _changes(value, original[key]) if is_config_of_part else value
    return changes
