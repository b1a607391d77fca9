"""Builds a model of Transformers from its config alone, for a run that has trained it from scratch."""

import copy
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from atoll.errors import ConfigError, LayoutError

WEIGHT_FILES = ("*.safetensors", "pytorch_model*.bin", "*.index.json")
GENERATION_FILE = "generation_config.json"
UNFIT_ERRORS = (AssertionError, AttributeError, ImportError, KeyError, TypeError, ValueError)
"""Errors of a class that cannot be built from a config, because that is meant for another task."""


def lacks_weights(like: str) -> bool:
    """Return whether `like` is a folder from which `from_pretrained` cannot load any weights."""
    folder = Path(like)
    return folder.is_dir() and not any(file for pattern in WEIGHT_FILES for file in folder.glob(pattern))


def model_class(config: Any, fits: Callable[[Any, Any], bool]) -> Any:
    """Return the class that a config names, or else the only one for which `fits(kind, config)` is true.

    Raises:
        LayoutError: No class fits.
        ConfigError: Several classes fit.
    """
    import transformers

    if config.architectures:
        return getattr(transformers, config.architectures[0])
    names = list(_fitting_names(config, fits))
    if not names:
        raise LayoutError(f"its config names no class, and none for {config.model_type!r} has the run's tensors")
    if len(names) > 1:
        raise ConfigError(
            f"the config names no class, and the run may have trained {' or '.join(names)}; add the right one to its "
            f'config.json, as in "architectures": ["{names[0]}"]'
        )
    return getattr(transformers, names[0])


def prepare_empty(model: Any, folder: Path) -> None:
    """Do the work of `from_pretrained` for a model on the meta device, except that its tensors get no values."""
    import transformers

    model.to_empty(device="cpu")
    model.tie_weights()
    if model.can_generate() and (folder / GENERATION_FILE).exists():
        model.generation_config = transformers.GenerationConfig.from_pretrained(folder)


def _fitting_names(config: Any, fits: Callable[[Any, Any], bool]) -> Iterator[str]:
    import transformers

    for name in _class_names(config):
        own_config = copy.deepcopy(config)  # Some classes edit it.
        with suppress(*UNFIT_ERRORS):
            if fits(getattr(transformers, name), own_config):
                yield name


def _class_names(config: Any) -> list[str]:
    """Return the classes that the Auto classes of Transformers have for this type of model."""
    from transformers.models.auto import modeling_auto

    names: set[str] = set()
    for table_name, table in vars(modeling_auto).items():
        if table_name.startswith("MODEL_") and table_name.endswith("_MAPPING_NAMES"):
            entry = table.get(config.model_type, ())
            names.update([entry] if isinstance(entry, str) else entry)
    # Models like BERT have the same tensors for both tasks, and the causal one needs `is_decoder`.
    causal = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type)
    masked = modeling_auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.get(config.model_type)
    if causal and masked and causal != masked:
        names.discard(masked if getattr(config, "is_decoder", False) else causal)
    return sorted(names)
