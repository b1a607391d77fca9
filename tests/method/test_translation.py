"""The translation keeps lr * weight_decay, and Adam's memory in tokens."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.method.translation import BATCH_RATIO_MAX, UNTRANSLATED, Translation, batch_ratio_of


def test_an_eighth_of_the_batch() -> None:
    eighth = Translation(8)
    assert (eighth.lr_factor, eighth.decay_factor, eighth.beta2(0.95)) == pytest.approx((0.5, 2, 0.99361), abs=1e-5)


def test_muon__keeps_a_low_momentum() -> None:
    assert [Translation(2).muon_momentum(each) for each in (0.5, 0.95)] == [0.5, 0.8]


def test_the_whole_batch__changes_no_bit() -> None:
    assert (UNTRANSLATED.lr_factor, UNTRANSLATED.decay_factor) == (1, 1)
    assert (UNTRANSLATED.beta2(0.95), UNTRANSLATED.muon_momentum(0.95)) == (0.95, 0.95)


@given(st.floats(1, BATCH_RATIO_MAX), st.floats(0.5, 0.9999))
def test_decay_per_step_and_memory_in_tokens__stay(ratio: float, beta2: float) -> None:
    translation = Translation(ratio)
    assert translation.lr_factor * translation.decay_factor == pytest.approx(1)
    assert translation.beta2(beta2) ** ratio == pytest.approx(beta2)
    assert beta2 <= translation.beta2(beta2) < 1


@pytest.mark.parametrize(("batch_tokens", "ratio"), [(524_288, 8), (523_000.5, 8), (1.4e6, 3), (1e7, 1), (128, 128)])
def test_ratio__ignores_padding__and_has_limits(batch_tokens: float, ratio: float) -> None:
    assert batch_ratio_of(4_194_304, batch_tokens) == ratio
