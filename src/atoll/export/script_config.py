"""Gives an exported model of Transformers what the run's script has set in its configuration."""

from collections.abc import Iterable, Mapping
from typing import Any

from atoll.plan.model_settings import parse_settings
from atoll.plan.saved_config import SAVED, saved_values


class ScriptConfig:
    """The saved configuration of the run's model of one type. It is empty if the run has none, or several.

    Args:
        settings: The run's line of settings.
        model_type: The type of the model that `--like` names.
    """

    def __init__(self, settings: str, model_type: str) -> None:
        texts = parse_settings(settings)
        prefixes = [
            prefix
            for prefix in _prefixes(texts)
            if saved_values(texts, f"{prefix}config").get("model_type") == model_type
        ]
        self._config: dict[str, Any] = {}
        self._generation: dict[str, Any] = {}
        if len(prefixes) == 1:
            self._config = saved_values(texts, f"{prefixes[0]}config")
            self._generation = saved_values(texts, f"{prefixes[0]}generation_config")

    def applied_to(self, config: Any) -> Any:
        """Return a config with the script's values in place of its own."""
        if not self._config:
            return config
        values = _merged(config.to_dict(), self._config)
        if "id2label" in self._config and "label2id" not in self._config:
            values["label2id"] = {label: int(index) for index, label in self._config["id2label"].items()}
        return type(config).from_dict(values)

    def set_generation(self, model: Any) -> None:
        """Give a model the script's settings for generating text."""
        if model.can_generate():
            for key, value in self._generation.items():
                setattr(model.generation_config, key, value)


def _merged(values: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Apply changes to a config's values, and to the configs of its parts."""
    merged = dict(values)
    for key, value in changes.items():
        old = values.get(key)
        is_config_of_part = isinstance(value, Mapping) and isinstance(old, Mapping) and "model_type" in old
        merged[key] = _merged(values[key], value) if is_config_of_part else value
    return merged


def _prefixes(texts: Mapping[str, str]) -> Iterable[str]:
    """Return the prefix of each model's tensors."""
    names = (name.removeprefix(SAVED) for name in texts if name.startswith(SAVED))
    return [name.removesuffix("config.model_type") for name in names if name.endswith("config.model_type")]
