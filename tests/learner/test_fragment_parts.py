"""The parts of a fragment cover it exactly."""

from __future__ import annotations

import pytest
import torch

from atoll.learner.exchange import fragment_parts
from atoll.learner.exchange.fragment_parts import part_values, parts_of
from atoll.learner.pytorch.flat import gather
from atoll.tensors.layout import BUFFER, Fragment, TensorSpec

MATRIX = TensorSpec("matrix", (50, 7), "float32")
SPECS = (
    TensorSpec("scalar", (), "float32"),
    MATRIX.slice_rows(9, 37),
    TensorSpec("vector", (101,), "float32"),
    TensorSpec("mean", (5,), "float32", kind=BUFFER),
)


@pytest.mark.parametrize("count", [1, 2, 16, 50])
def test_parts__have_the_values_of_their_spans__and_stay_small(monkeypatch, count: int) -> None:
    monkeypatch.setattr(fragment_parts, "PART_VALUES_MIN", 1)
    fragment = Fragment(0, SPECS)
    tensors = {spec.name: torch.randn(spec.whole.shape) for spec in SPECS}
    flat = gather(tensors, fragment)
    parts = list(parts_of(fragment, count))
    assert torch.equal(torch.cat([flat[span] for _, span in parts]), flat)
    for part, span in parts:
        assert torch.equal(gather(tensors, part), flat[span])
        assert part.size <= part_values(fragment.size, count)
