"""A run that torchtitan 0.4 has trained continues and exports with 0.5. The settings are those of the real releases."""

import pytest

from atoll.plan.model_settings import conflict, export_conflict, with_settings

ROPE_OF_0_4 = {
    "theta": 500000,
    "scaling_factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 64,
    "rope_factor": 40.0,
    "beta_fast": 32.0,
    "beta_slow": 1.0,
    "original_seq_len": 4096,
    "truncate": True,
}
SCALINGS_OF_0_5 = {
    "none": {"scaling": None},
    "llama": {
        "scaling": "Llama3ScalingConfig",
        "scaling.factor": 8.0,
        "scaling.low_freq_factor": 1.0,
        "scaling.high_freq_factor": 4.0,
        "scaling.original_max_position_embeddings": 64,
    },
    "yarn": {
        "scaling": "YaRNScalingConfig",
        "scaling.factor": 40.0,
        "scaling.beta_fast": 32.0,
        "scaling.beta_slow": 1.0,
        "scaling.original_seq_len": 4096,
        "scaling.truncate": True,
    },
}


def of_rope(fields: dict[str, object]) -> dict[str, object]:
    return {f"model.layers.attention.rope.{name}": value for name, value in fields.items()}


@pytest.mark.parametrize("scaling", SCALINGS_OF_0_5)
def test_the_same_rope__is_accepted__and_any_other_value_is_not(scaling: str) -> None:
    stored = with_settings("", of_rope(ROPE_OF_0_4 | {"scaling": scaling}))
    present = of_rope({"theta": 500000} | SCALINGS_OF_0_5[scaling])
    assert conflict(stored, with_settings("", present)) is None
    assert export_conflict(stored, present, "the recipe") is None
    for name in present:
        assert conflict(stored, with_settings("", present | {name: 3})).startswith(f"{name} is ")
