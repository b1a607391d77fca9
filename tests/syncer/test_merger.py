"""Merging by ranges: the bits of plain torch, whatever the threads; nothing counts before it is adopted."""

from __future__ import annotations

import errno
import os
import runpy
from pathlib import Path

import numpy as np
import pytest
import torch

from atoll.common.thread_pool import ThreadPool
from atoll.errors import RunError
from atoll.protocol.config import RunConfig
from atoll.protocol.messages import ContributionId, SessionId, Version
from atoll.storage import tensor_file
from atoll.storage.staged_files import read_staged, remove_older
from atoll.storage.staged_fragments import StagedFragments
from atoll.syncer.machine.events import Input, Merge, OuterRates, Publish
from atoll.syncer.shard import versions as shard_state
from atoll.syncer.shard.arrivals import inspect_range, tensor_norms
from atoll.syncer.shard.merger import Merger, Sent
from atoll.tensors.hashing import payload_identity
from atoll.tensors.layout import BUFFER, Layout, TensorSpec, make_layout
from atoll.tensors.merge_weights import normalised
from atoll.tensors.ranges import RANGE_VALUES, Grid
from tests.protocol.test_quantized import decoded
from tests.reference.codec import decode_fragment, encode_fragment
from tests.reference.merge import average, merge_fragment
from tests.reference.outer import nesterov

SPECS = (
    TensorSpec("a", (3, 5), "float32"),
    TensorSpec("embed", (70_001,), "float32", averaged=True),
    TensorSpec("long", (RANGE_VALUES + 70_003,), "float32"),
    TensorSpec("statistic", (7,), "float32", kind=BUFFER),
)
WEIGHTS = (3.0, 1.0, 2.5)
RATES = OuterRates(0.7, 0.5, 0.9, 1.3)


def config(**settings: object) -> RunConfig:
    return RunConfig.from_dict({"run_id": "r", "steps": 10, "interval": 1, "fragments": 1, **settings})


class Bench:
    """One fragment, from version 0 on."""

    def __init__(
        self, folder: Path, threads: int = 2, specs: tuple[TensorSpec, ...] = SPECS, **settings: object
    ) -> None:
        self.config, self.layout, self.folder = config(**settings), make_layout(specs, 1), folder
        folder.mkdir(exist_ok=True)
        self.merger = Merger(self.config, self.layout, folder, ThreadPool(threads))
        self.theta = self.flat(0)
        seed = self.theta.numpy().view(np.uint8)
        assert self.merger.seed(0, Version(1, 0), "a", seed, "fp32")
        self.merger.seed_staged()
        self.merger.adopt(0)

    def flat(self, seed: int) -> torch.Tensor:
        return torch.randn(self.layout.fragments[0].size, generator=torch.Generator().manual_seed(seed))

    def sent(self, seed: int, weight: float, flat: torch.Tensor | None = None) -> Sent:
        [fragment], kind = self.layout.fragments, self.config.payload
        payload = encode_fragment(self.flat(seed) if flat is None else flat, fragment, kind).numpy()
        grid = self.merger.grids[0]
        looked = [inspect_range(payload, grid, index, kind) for index in range(len(grid))]
        return Sent(payload, tensor_norms(grid.ranges, looked), weight)

    def merge(self, sent: list[Sent], n: int = 1, *, exact: bool = False, rates: OuterRates = RATES, bits: int = 16):
        inputs = tuple(Input(ContributionId(SessionId(f"l{i}", 1), 0, 1), each.weight) for i, each in enumerate(sent))
        action = Merge(n, 0, Version(1, n - 1), Version(1, n), inputs, "ab"[n % 2], rates, exact, bits)
        return self.merger.merge(action, sent)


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
        embedding_gain=RATES.embedding_gain,
    )
    stepped, kept = nesterov(theta[:cut], momentum[:cut], delta, lr=RATES.lr, mu=RATES.momentum)
    held = average([flat[cut:] for flat in flats], normalised([s.weight for s in sent]))
    return torch.cat((stepped, held)), torch.cat((kept, momentum[cut:]))


@pytest.mark.parametrize("payload", ["bf16", "fp32"])
@pytest.mark.parametrize("merge", ["rda", "average"])
def test_two_merges__have_the_bits_of_plain_torch__whatever_the_threads(tmp_path, payload: str, merge: str) -> None:
    found = []
    for threads in (1, 3):
        bench = Bench(tmp_path / str(threads), threads, payload=payload, merge=merge)
        theta, momentum = bench.theta, torch.zeros_like(bench.theta)
        for n in (1, 2):
            sent = [bench.sent(10 * n + i, weight) for i, weight in enumerate(WEIGHTS)]
            done = bench.merge(sent, n)
            staged = bench.merger.stage(0)
            state = bench.merger.adopt(0)
            theta, momentum = by_torch(bench.layout, bench.config, theta, momentum, sent)
            assert state.theta.tobytes() == theta.numpy().tobytes()
            assert state.momentum.tobytes() == momentum.numpy().tobytes()
            update = encode_fragment(theta, bench.layout.fragments[0], payload).numpy()
            assert bytes(state.update.data) == update.tobytes()
            assert done.update_hash == payload_identity(update.tobytes(), bench.merger.grids[0].cuts)
            grid = Grid(bench.layout.fragments[0], "fp32")
            assert np.array_equal(read_staged(bench.folder, staged, "momentum", grid), state.momentum)
            found.append((threads, n, done, staged.hashes))
    assert [row[1:] for row in found[:2]] == [row[1:] for row in found[2:]]


def test_flattened_merges__match_the_audit__whatever_the_threads(tmp_path) -> None:
    """The first matrix spans two ranges, whose border cuts a row."""
    audit = runpy.run_path(str(Path(__file__).parents[2] / "tools" / "audit.py"))
    specs = (TensorSpec("a", (1100, 1000), "float32"), TensorSpec("conv", (16, 8, 3, 3), "float32"), *SPECS[1::2])
    found = []
    for threads in (1, 3):
        bench = Bench(tmp_path / str(threads), threads, specs, band_rows=32)
        columns = torch.logspace(0, -1, 50).repeat(len(bench.theta) // 50 + 1)[: len(bench.theta)]
        sent = [bench.sent(0, weight, bench.flat(i) * columns) for i, weight in enumerate(WEIGHTS)]
        bench.merge(sent)
        bench.merger.stage(0)
        found.append(torch.tensor(bench.merger.adopt(0).momentum))
    assert torch.equal(*found)
    _, expected = by_torch(bench.layout, bench.config, bench.theta, torch.zeros_like(bench.theta), sent)
    layout, matrices = [(spec.name, spec.size, False) for spec in specs[:2]], [(1100, 1000, 0), (16, 72, 0)]
    for start, rows, width in audit["bands"](layout, matrices, 32):
        ours, plain = (each[start : start + rows * width].view(rows, width) for each in (found[0], expected))
        assert (ours - plain).norm() > 0.05 * plain.norm()
        assert (ours - audit["flattened"](plain, torch.zeros(1), 1.0)).norm() < 1e-5 * plain.norm()
        plain.copy_(ours)
    assert torch.equal(found[0], expected), "everything else has the same bits"


@pytest.mark.parametrize("merge", ["rda", "average"])
def test_a_shrunk_contribution__counts_as_a_shorter_one(tmp_path, merge: str) -> None:
    bench = Bench(tmp_path, specs=SPECS[:2], merge=merge)
    short, long = bench.sent(0, 1.0, bench.flat(2)), bench.sent(0, 1.0, 4 * bench.flat(2))._replace(shrink=0.25)
    assert bench.merge([bench.sent(1, 1.0), long]) == bench.merge([bench.sent(1, 1.0), short])


@pytest.mark.parametrize(("other", "length"), [(2, 1.0), (3, 1.3 / 2**0.5)])
def test_embeddings__are_lengthened_only_as_far_as_their_learners_disagree(tmp_path, other: int, length: float) -> None:
    bench = Bench(tmp_path, specs=SPECS[1:2])
    done = bench.merge([bench.sent(2, 1.0), bench.sent(other, 1.0)])
    assert done.delta_norm == pytest.approx(length * RATES.scale * float(bench.flat(2).norm()), rel=0.01)


def test_quantized_updates__follow_theta__and_a_restarted_syncer_continues_from_the_same_shadow(tmp_path) -> None:
    bench, follow = Bench(tmp_path), runpy.run_path(str(Path(__file__).parents[2] / "tools" / "audit.py"))["follow"]
    [fragment], [grid] = bench.layout.fragments, bench.merger.grids
    rows, shadow = [(spec.name, spec.size, spec.averaged) for spec in fragment.tensors], bench.theta
    for n, bits in enumerate((2, 4, 16, 3), 1):
        held = bytes(bench.merger.states[0].update.data)
        done = bench.merge([bench.sent(n, 1.0)], n, bits=bits)
        bench.merger._made[0].suspect = True  # a failed sync sets this flag
        staged, state = bench.merger.stage(0), bench.merger.adopt(0)
        shadow = follow(shadow, torch.tensor(state.theta), rows, fragment.parameters.size, bits)
        assert bytes(state.update.data) == encode_fragment(shadow, fragment, "bf16").numpy().tobytes()
        assert np.linalg.norm(shadow.numpy() - state.theta) < 0.3 * done.step_norm
        assert len(state.update.chain) == (bits != 16)
        for difference in state.update.chain:
            assert decoded(bytes(difference.code), held, grid) == bytes(state.update.data)
        bench.merger = Merger(bench.config, bench.layout, tmp_path, ThreadPool(1))
        assert bench.merger.restore(Publish(0, state.version, n, (), (staged,))).update.hash == done.update_hash
    with (tmp_path / staged.name).open("r+b") as file:
        file.seek(-100, 2)
        file.write(b"damage")
    assert "hash of shadow does not match" in StagedFragments(tmp_path, bench.layout, 1).fault(0, (staged,))


def test_figures__of_equal_contributions__are_those_of_one(tmp_path) -> None:
    bench = Bench(tmp_path, specs=SPECS[:3], payload="fp32", merge="rda")
    flat = bench.flat(5)
    done = bench.merge([bench.sent(0, weight, flat) for weight in (1.0, 1.0)], rates=OuterRates(0.7, 0.5))
    assert done.follows is None, "there was no momentum"
    assert done.delta_norm == pytest.approx(float(flat.double().norm()), rel=1e-6)
    assert done.step_norm == pytest.approx(0.7 * 1.5 * done.delta_norm, rel=1e-4)


def test_directions_that_cancel__merge_to_zero_with_a_plus(tmp_path) -> None:
    bench = Bench(tmp_path, specs=SPECS[:1], payload="fp32")
    flat = bench.flat(5)
    sent = [bench.sent(0, 1.0, flat), bench.sent(0, 1.0, -flat)]
    done = bench.merge(sent)
    assert done.delta_norm == 0.0
    bench.merger.stage(0)
    assert bench.merger.adopt(0).momentum.tobytes() == bytes(4 * len(flat))


def test_a_merge_that_is_not_finite__says_so_and_leaves_the_state(tmp_path) -> None:
    bench = Bench(tmp_path, specs=SPECS[:1], payload="fp32")
    flat = torch.full((15,), -3e38)
    first = bench.merge([bench.sent(0, 1.0, flat)])
    assert not first.finite
    assert bench.merge([bench.sent(1, 1.0)]).finite


def test_a_full_disk__stops_the_merge_at_any_of_its_writes__and_the_next_try_has_the_same_bits(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, threads=1)
    sent = [bench.sent(i, weight) for i, weight in enumerate(WEIGHTS)]
    expected = bench.merge(sent).update_hash
    write, left = shard_state.write_at, [0]

    def refusing(fd: int, data: memoryview, offset: int) -> None:
        left[0] -= 1
        if left[0] < 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(fd, data, offset)

    monkeypatch.setattr(shard_state, "write_at", refusing)
    for memory in range(len(bench.merger.grids[0])):
        left[0] = memory
        with pytest.raises(OSError, match="No space"):
            bench.merge(sent)
    monkeypatch.undo()
    assert bench.merge(sent).update_hash == expected


def test_a_download_outlives_its_version(tmp_path) -> None:
    """A thin downlink must not start anew at each merge (R27)."""
    bench = Bench(tmp_path)
    old = bench.merger.states[0].update.data
    before = bytes(old)
    for n in (1, 2, 3):
        bench.merge([bench.sent(n, 1.0)], n)
        bench.merger.stage(0)
        bench.merger.adopt(0)
    assert bytes(old) == before


def test_version_0__of_a_file__is_what_the_file_holds(tmp_path) -> None:
    """Fragments of several ranges, with buffers; the values come as floats."""
    bench = Bench(tmp_path)
    assert len(bench.merger.grids[0]) > 1
    values = bench.flat(7).numpy()
    assert bench.merger.seed(0, Version(1, 0), "b", values, "fp32")
    bench.merger.seed_staged()
    assert bench.merger.adopt(0).theta.tobytes() == values.tobytes()


def test_a_sync_that_failed__is_not_believed_the_next_time(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The system takes pages that it could not write for written: they are written again, if they are still there."""
    bench = Bench(tmp_path, threads=1)
    sync, rows = os.fdatasync, [0]

    def failing(fd: int) -> None:
        rows[0] += 1
        if rows[0] <= 2:
            raise OSError(errno.EIO, "Input/output error")
        sync(fd)

    def seed() -> None:
        assert bench.merger.seed(0, Version(1, 0), "b", bench.theta.numpy(), "fp32")

    seed()
    monkeypatch.setattr(os, "fdatasync", failing)
    written: list[int] = []
    write = tensor_file.write_at
    monkeypatch.setattr(tensor_file, "write_at", lambda fd, data, at: (written.append(len(data)), write(fd, data, at)))
    for again in (False, True):
        written.clear()
        with pytest.raises(OSError, match="Input/output"):
            bench.merger.seed_staged()
        assert (sum(written) > 8 * len(bench.theta)) is again
    with open(tmp_path / "b", "r+b") as file:
        file.seek(-4, 2)
        file.write(b"lost")
    with pytest.raises(OSError, match="has lost a part of b"):
        bench.merger.seed_staged()
    seed()
    bench.merger.seed_staged()
    assert bench.merger.adopt(0).theta.tobytes() == bench.theta.numpy().tobytes()


@pytest.mark.parametrize("exact", [False, True])
def test_a_version_of_a_syncer_before__is_served_and_merged_on_with_the_same_bits(tmp_path, exact: bool) -> None:
    """R11: what a line names is all that the next syncer needs."""
    bench, sent = Bench(tmp_path), []
    for n in (1, 2):
        sent = [bench.sent(10 * n + i, weight) for i, weight in enumerate(WEIGHTS)]
        bench.merge(sent, n, exact=exact and n == 2)
        staged = bench.merger.stage(0)
        state = bench.merger.adopt(0)
    again = Merger(bench.config, bench.layout, tmp_path, ThreadPool(2))
    publish = Publish(0, Version(1, 2), 2, (), (staged,), exact)
    found = again.restore(publish)
    assert (found.update.hash, bytes(found.update.data)) == (state.update.hash, bytes(state.update.data))
    expected, bench.merger = bench.merge(sent, 3), again
    assert bench.merge(sent, 3) == expected
    with open(tmp_path / staged.name, "r+b") as file:
        file.seek(-4, 2)
        file.write(b"lost")
    with pytest.raises(RunError, match="is damaged: the hash of momentum does not match; restore the file"):
        Merger(bench.config, bench.layout, tmp_path, ThreadPool(2)).restore(publish)


def test_files_of_syncers_before__go_when_a_newer_line_names_another(tmp_path) -> None:
    for name in ("0000-1a", "0000-1b", "0000-2a", "0001-1a"):
        (tmp_path / f"{name}.safetensors").touch()
    remove_older(tmp_path, 0, 2)
    assert sorted(path.stem for path in tmp_path.iterdir()) == ["0000-2a", "0001-1a"]
