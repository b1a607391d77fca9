"""Signatures by which the syncer recognizes a site with another frozen base model, before it admits that site."""

import math
import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

from msgspec import Meta

SIGNATURES_MAX = 1024
NAME_LENGTH_MAX = 300
ROUNDED_DISTANCE_MAX = 0.1
"""Rounding to fp16 or bf16 changes a signature by under 0.03, while unrelated weights change it by about 1."""
QUANTIZED_DISTANCE_MAX = 0.7
"""That, and five times the typical change by quantization to 4 bits. It limits the root of the mean square."""
WAIVER = "name those that may differ in JoinOptions(local_frozen=...)"
REMEDY = f"load the run's base model, or {WAIVER}; for frozen layers that begin at random, start a new run with a seed"


class Signature(NamedTuple):
    """[name, value, is_quantized]: the alternating sum of a normalized sample of one frozen parameter."""

    name: Annotated[str, Meta(max_length=NAME_LENGTH_MAX)]
    value: Annotated[float, Meta(ge=-100, le=100)]
    is_quantized: bool = False


Signatures = Annotated[tuple[Signature, ...], Meta(max_length=SIGNATURES_MAX)]


def sampled_names(names: Iterable[str]) -> list[str]:
    """Return the names that get a signature. All ranks and sites choose alike, whichever other names they have."""
    by_hash = sorted(set(names), key=lambda name: (zlib.crc32(name.encode()), name))
    return sorted(by_hash[:SIGNATURES_MAX])


def base_conflict(known: Sequence[Signature], offered: Sequence[Signature]) -> str | None:
    """Return why a site's base model is not the run's, with the remedy; None if it is, or if either has none."""
    by_name = {signature.name: signature for signature in known}
    pairs = [(by_name[own.name], own) for own in offered if own.name in by_name]
    if known and offered and not pairs:
        return f"this site has none of the run's frozen parameters, such as {known[0].name!r:.200}; {REMEDY}"
    rounded: dict[str, float] = {}
    quantized: dict[str, float] = {}
    for theirs, own in pairs:
        distances = quantized if theirs.is_quantized or own.is_quantized else rounded
        distances[own.name] = abs(theirs.value - own.value)
    names = [name for name, distance in rounded.items() if distance > ROUNDED_DISTANCE_MAX]
    if math.hypot(*quantized.values()) > QUANTIZED_DISTANCE_MAX * math.sqrt(len(quantized)):
        names += [name for name, distance in quantized.items() if distance > QUANTIZED_DISTANCE_MAX]
    if not names:
        return None
    more = f" and {len(names) - 1} more" if len(names) > 1 else ""
    return f"this site has other frozen parameters than the run ({names[0]!r:.200}{more}); {REMEDY}"


def with_new_names(known: Signatures, offered: Signatures) -> Signatures:
    """Return the run's signatures, with those that no earlier site has offered."""
    names = {signature.name for signature in known}
    added = tuple(signature for signature in offered if signature.name not in names)
    return (known + added)[:SIGNATURES_MAX]
