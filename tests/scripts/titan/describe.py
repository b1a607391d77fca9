"""Prints as JSON how Atoll exports two models, and how it answers each setting that its arguments name."""

import json
import sys

import on_gpu  # noqa: F401

# isort: split
from contract import recipe

from atoll.errors import ConfigError
from atoll.integrations.torchtitan.export import TitanRecipe
from atoll.integrations.torchtitan.trainer import _refuse_unsupported


def answer_to(setting):
    config = recipe()
    part, name = setting.split(".")
    assert hasattr(getattr(config, part), name), setting
    setattr(getattr(config, part), name, True)
    try:
        _refuse_unsupported(config)
    except ConfigError as error:
        return str(error)
    return "accepted"


answers = {setting: answer_to(setting) for setting in sys.argv[1:]}
exported = TitanRecipe("contract:recipe")._config
print(json.dumps({"exported": exported, "large": TitanRecipe("recipes:large")._config, "answers": answers}))
