"""Migrates the model settings that runs with torchtitan 0.4 have stored, to the names and values of torchtitan 0.5."""

SCALING = ".rope.scaling"
LLAMA_FIELDS = ("low_freq_factor", "high_freq_factor", "original_max_position_embeddings")
YARN_FIELDS = ("beta_fast", "beta_slow", "original_seq_len", "truncate")
SCALINGS: dict[str, tuple[str, dict[str, str]]] = {
    "'none'": ("None", {}),
    "'llama'": ("'Llama3ScalingConfig'", {"scaling_factor": "factor"} | {name: name for name in LLAMA_FIELDS}),
    "'yarn'": ("'YaRNScalingConfig'", {"rope_factor": "factor"} | {name: name for name in YARN_FIELDS}),
}
"""For each old text of a RoPE's scaling: its new text, and the fields that have moved from the RoPE into it."""


def with_present_names(settings: dict[str, str]) -> dict[str, str]:
    """Return the texts of a line's values, as a site with the same model sends them today."""
    migrated = dict(settings)
    for name, text in settings.items():
        if not name.endswith(SCALING) or text not in SCALINGS:
            continue
        rope = name.removesuffix(".scaling")
        migrated[name], moved_fields = SCALINGS[text]
        for old_field, new_field in moved_fields.items():
            if f"{rope}.{old_field}" in migrated:
                migrated[f"{name}.{new_field}"] = migrated.pop(f"{rope}.{old_field}")
    return migrated
