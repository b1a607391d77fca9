"""The measured figures behind the limits of `atoll plan`, each with its command. All are from two cores of an AMD EPYC.

After changing one, run `python -m benchmarks.speed.scaling` to update docs/guide/scaling.md.
"""

AGENT_PLAIN_PARAMETERS_PER_S = 300e6
"""Parameters that one agent uploads and downloads in bf16; its event loop is the limit.

`python -m benchmarks.speed.agent`: `serial_million_per_s` at 16 bits.
"""
AGENT_QUANTIZED_PARAMETERS_PER_S = 88e6
"""Parameters that one agent uploads and downloads with fewer bits; quantizing and decoding are the limit.

`python -m benchmarks.speed.agent`: the lower `serial_million_per_s` of 4 bits and 1 bit.
"""
SHARD_BYTES_PER_S = 110e6
"""Contributions in bf16 that one shard receives, merges and answers with updates.

`python -m benchmarks.speed.large`: `contributions_mb_per_s`.
"""
