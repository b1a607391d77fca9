"""Merging by ranges: the bits of plain torch, whatever the threads."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from atoll.method.outer_step import OuterRates
from atoll.method.rules import MERGE_RULES
from atoll.method.weighting import normalized
from atoll.protocol.config import RunConfig
from atoll.storage.checkpoints.files import Tensors
from atoll.syncer.shard.merger import Sent
from atoll.tensors.hashing import payload_identity
from atoll.tensors.layout import Layout, TensorSpec
from tests.support.merger_bench import RATES, SPECS, WEIGHTS, Bench
from tests.support.payloads import decoded
from tests.support.reference.codec import decode_fragment, encode_fragment
from tests.support.reference.merge import average, merge_fragment
from tests.support.reference.outer import nesterov
from tools.audit import arithmetic, orthogonalization


def by_torch(layout: Layout, settings: RunConfig, theta, momentum, sent: list[Sent]):
    """The same with the functions that docs/internals/numerics.md describes."""
    [fragment] = layout.fragments
    cut = fragment.parameters.size
    flats = [decode_fragment(each.payload.tobytes(), fragment, settings.payload) for each in sent]
    delta = merge_fragment(
        [-flat[:cut] for flat in flats],
        [s.weight for s in sent],
        fragment.parameters,
        settings.merge,
        scale=RATES.scale,
    )
    stepped, kept = nesterov(theta[:cut], momentum[:cut], delta, lr=RATES.lr, mu=RATES.momentum)
    held = average([flat[cut:] for flat in flats], normalized([s.weight for s in sent]))
    return torch.cat((stepped, held)), torch.cat((kept, momentum[cut:]))


@pytest.mark.parametrize("payload", ["bf16", "fp32"])
@pytest.mark.parametrize("merge", ["rda", "average"])
def test_two_merges__have_the_bits_of_plain_torch__whatever_the_threads(payload: str, merge: str) -> None:
    found = []
    for threads in (1, 3):
        bench = Bench(threads, payload=payload, merge=merge)
        theta = bench.theta
        momentum = torch.zeros_like(bench.theta)
        for n in (1, 2):
            sent = [bench.sent(10 * n + i, weight) for i, weight in enumerate(WEIGHTS)]
            done = bench.merge(sent, n)
            state = bench.adopt()
            theta, momentum = by_torch(bench.layout, bench.config, theta, momentum, sent)
            assert state.theta.tobytes() == theta.numpy().tobytes()
            assert state.momentum.tobytes() == momentum.numpy().tobytes()
            update = encode_fragment(theta, bench.layout.fragments[0], payload).numpy()
            assert bytes(state.update.data) == update.tobytes()
            assert done.update_hash == payload_identity(update.tobytes(), bench.merger.grids[0].cuts)
            found.append((threads, n, done))
    assert [row[1:] for row in found[:2]] == [row[1:] for row in found[2:]]


def by_audit(bench: Bench, sent: list[Sent]):
    """Return the delta of the first merge, before its orthogonalization, and the share of each value that is kept."""
    [fragment] = bench.layout.fragments
    cut = bench.layout.size
    deltas = [-decode_fragment(each.payload.tobytes(), fragment, "bf16")[:cut] for each in sent]
    rows = [(spec.name, spec.size, spec.embedding) for spec in fragment.tensors]
    decays = [np.frombuffer(each.decay, np.float32).tolist() for each in sent]
    clips = [each.clip for each in sent]
    anchor = bench.theta.bfloat16().float()
    return arithmetic.merge(deltas, WEIGHTS, rows, bench.config.merge, clips, RATES.scale, anchor, decays)


@pytest.mark.parametrize("merge", MERGE_RULES)
def test_every_rule__has_the_bits_of_the_audit__with_decay_and_clipping(merge: str) -> None:
    bench = Bench(specs=(TensorSpec("a", (15,), "float32"), *SPECS[1:3]), merge=merge)
    decays = np.float32([0.01, 0, 0.02]).tobytes(), b"", np.float32([0.9, 0, 0.003]).tobytes()
    sent = [
        bench.sent(0, weight, 0.1 * bench.flat(i))._replace(decay=decay, clip=1 / i)
        for i, (weight, decay) in enumerate(zip(WEIGHTS, decays, strict=True), 1)
    ]
    bench.merge(sent)
    delta, kept = by_audit(bench, sent)
    theta, _ = nesterov(bench.theta * kept, 0 * delta, delta, lr=RATES.lr, mu=RATES.momentum)
    assert bench.adopt().theta.tobytes() == theta.numpy().tobytes()


def test_a_false_claim_of_decay__moves_the_model_no_further_than_a_delta_could() -> None:
    bench = Bench(specs=SPECS[1:2])
    sound, liar = (bench.sent(0, 1.0, 1e-3 * bench.flat(seed)) for seed in (1, 2))
    bench.merge([sound, liar._replace(decay=np.float32(1).tobytes())])
    assert np.linalg.norm(bench.adopt().theta - bench.theta.numpy()) < 2e-3 * bench.theta.norm()


def test_orthogonalized_merges__match_the_audit__whatever_the_threads() -> None:
    """The first matrix spans two ranges, whose border cuts a row."""
    specs = (TensorSpec("a", (1100, 1000), "float32"), TensorSpec("conv", (16, 8, 3, 3), "float32"), *SPECS[1::2])
    found = []
    for threads in (1, 3):
        bench = Bench(threads, specs, band_rows=32)
        columns = torch.logspace(0, -1, 50).repeat(len(bench.theta) // 50 + 1)[: len(bench.theta)]
        sent = [bench.sent(0, weight, bench.flat(i) * columns * 100) for i, weight in enumerate(WEIGHTS)]
        bench.merge(sent)
        found.append(torch.tensor(bench.adopt().momentum))
    assert torch.equal(*found)
    expected = torch.cat([by_audit(bench, sent)[0], torch.zeros(7)])
    layout = [(spec.name, spec.size, False) for spec in specs[:2]]
    matrices = [(1, 1100, 1, 1000, 1), (1, 16, 1, 72, 1)]
    for at in orthogonalization.bands(layout, matrices, 32):
        ours = found[0][at]
        plain = expected[at]
        theta = bench.theta[at]
        assert (ours - plain).norm() > 0.05 * plain.norm()
        audited = orthogonalization.clipped(orthogonalization.orthogonalized(plain, theta, torch.zeros(1), 1.0), plain)
        assert (ours - audited).norm() < 1e-5 * plain.norm()
        expected[at] = ours
    assert torch.equal(found[0], expected), "everything else has the same bits"


@pytest.mark.parametrize("merge", ["rda", "average"])
def test_a_clipped_contribution__counts_as_a_shorter_one(merge: str) -> None:
    bench = Bench(specs=SPECS[:2], merge=merge)
    short = bench.sent(0, 1.0, bench.flat(2))
    long = bench.sent(0, 1.0, 4 * bench.flat(2))._replace(clip=0.25)
    assert bench.merge([bench.sent(1, 1.0), long]) == bench.merge([bench.sent(1, 1.0), short])


def test_opposed_deltas__are_lengthened_no_more_than_independent_ones() -> None:
    bench = Bench(specs=SPECS[1:2])
    common = 0.1 * bench.flat(1)
    opposed = bench.flat(2)
    done = bench.merge([bench.sent(0, 1.0, common + opposed), bench.sent(0, 1.0, common - opposed)])
    assert done.delta_norm == pytest.approx(2**0.5 * RATES.scale * float(common.norm()), rel=0.01)


def test_quantized_updates__follow_theta__and_a_restarted_syncer_continues_from_the_same_shadow(tmp_path) -> None:
    bench = Bench()
    follow = arithmetic.next_shadow
    [fragment] = bench.layout.fragments
    [grid] = bench.merger.grids
    rows = [(spec.name, spec.size, spec.embedding) for spec in fragment.tensors]
    shadow = bench.theta
    for n, bits in enumerate((2, 4, 16, 3), 1):
        held = bytes(bench.state.update.data)
        done = bench.merge([bench.sent(n, 1.0)], n, bits=bits)
        state = bench.adopt()
        shadow = follow(shadow, torch.tensor(state.theta), rows, fragment.parameters.size, bits)
        assert bytes(state.update.data) == encode_fragment(shadow, fragment, "bf16").numpy().tobytes()
        assert np.linalg.norm(shadow.numpy() - state.theta) < 0.3 * done.step_norm
        assert len(state.update.chain) == (bits != 16)
        for difference in state.update.chain:
            assert decoded(bytes(difference.code), held, grid) == bytes(state.update.data)
        bench.reload(tmp_path / "file")
        assert (bench.state.update.hash, bench.state.theta.tobytes()) == (done.update_hash, state.theta.tobytes())


def test_figures__of_equal_contributions__are_those_of_one() -> None:
    bench = Bench(specs=SPECS[:3], payload="fp32", merge="rda")
    flat = bench.flat(5)
    done = bench.merge([bench.sent(0, weight, flat) for weight in (1.0, 1.0)], rates=OuterRates(0.7, 0.5))
    assert done.follows is None, "there was no momentum"
    assert done.delta_norm == pytest.approx(float(flat.double().norm()), rel=1e-6)
    assert done.step_norm == pytest.approx(0.7 * 1.5 * done.delta_norm, rel=1e-4)


def test_directions_that_cancel__merge_to_zero_with_a_plus() -> None:
    bench = Bench(specs=SPECS[:1], payload="fp32")
    flat = bench.flat(5)
    sent = [bench.sent(0, 1.0, flat), bench.sent(0, 1.0, -flat)]
    done = bench.merge(sent)
    assert done.delta_norm == 0.0
    assert bench.adopt().momentum.tobytes() == bytes(4 * len(flat))


def test_a_merge_that_is_not_finite__says_so_and_leaves_the_state() -> None:
    bench = Bench(specs=SPECS[:1], payload="fp32")
    flat = torch.full((15,), -3e38)
    first = bench.merge([bench.sent(0, 1.0, flat)])
    assert not first.finite
    assert bench.merge([bench.sent(1, 1.0)]).finite


@pytest.mark.parametrize("exact", [False, True])
def test_a_checkpoint__is_served_and_merged_on_with_the_same_bits(tmp_path, exact: bool) -> None:
    bench = Bench()
    sent = [bench.sent(i, weight) for i, weight in enumerate(WEIGHTS)]
    bench.merge(sent, exact=exact)
    before = bench.adopt()
    expected = bench.merge(sent, 2)
    bench.reload(tmp_path / "file", exact=exact)
    assert (bench.state.update.hash, bytes(bench.state.update.data)) == (before.update.hash, bytes(before.update.data))
    assert bench.merge(sent, 2) == expected


def test_published_values_alone__give_the_same_update__and_no_momentum(tmp_path) -> None:
    bench = Bench()
    done = bench.merge([bench.sent(1, 1.0)])
    before = bench.adopt()
    bench.reload(tmp_path / "file", full=False)
    assert (tmp_path / "file").stat().st_size < 2.01 * len(bench.theta)
    assert (bench.state.update.hash, bench.state.momentum.any()) == (done.update_hash, False)
    assert np.allclose(bench.state.theta, before.theta, rtol=2**-8)


def test_values_that_are_not_finite__are_no_version() -> None:
    bench = Bench(specs=SPECS[:1])
    assert bench.merger.restore(0, Tensors(np.full(15, np.inf, np.float32))) is None
