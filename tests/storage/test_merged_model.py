"""Reading the merged model of a running run: from one slot, or not at all."""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from atoll.errors import NothingMergedError, RunError
from atoll.protocol.messages import Version
from atoll.protocol.reasons import NO_REASON
from atoll.storage import merged_model, run_directory
from atoll.storage import staged_fragments as whole
from atoll.storage.records import PhaseLine, StagedFile
from atoll.storage.tape import newest_file
from atoll.syncer.machine.fragments import staged_name
from atoll.tensors.layout import TensorSpec, make_layout
from atoll.tensors.ranges import Grid
from tests.reference.codec import decode, encode
from tests.storage.fake_run import FRAGMENTS, SPECS, FakeRun


@pytest.fixture
def run(tmp_path) -> FakeRun:
    return FakeRun(tmp_path / "run")


def slots(model: merged_model.MergedModel) -> list[int]:
    return [version.n for version in model.versions]


def test_read__after_each_slot__has_every_fragment_at_its_newest(run) -> None:
    run.begin(0)
    reader = merged_model.MergedReader(run.path)
    assert reader.read().slot == 0
    for slot in range(1, 9):
        run.commit(slot)
        model = reader.read()
        assert (model.slot, model.run_id) == (slot, "r")
        assert slots(model) == [max((t for t in range(1, slot + 1) if t % FRAGMENTS == p), default=0) for p in range(3)]
        assert reader.versions() == model.versions
        assert reader.newest_slot() == slot


def test_read__has_the_models_names_shapes_and_dtypes_and_the_published_bits(run) -> None:
    run.begin(5)
    model = merged_model.MergedReader(run.path).read()
    assert {name: (tuple(t.shape), getattr(torch, t.dtype.name)) for name, t in model.tensors.items()} == {
        "a": ((2, 3), torch.float32),
        "b": ((5,), torch.bfloat16),
        "c": ((4,), torch.float32),
    }
    assert model.aliases == {"c": ("d",)}
    for fragment, version in zip(run.layout.fragments, model.versions, strict=True):
        published = decode(encode(run.theta(fragment.index, version.n), "bf16"), "bf16", fragment.size)
        assert torch.equal(
            torch.cat([torch.from_numpy(model.tensors[t.name].astype("f4")).flatten() for t in fragment.tensors]),
            published,
        )
    exact = FakeRun(run.path.parent / "exact", payload="fp32")
    exact.begin(5)
    assert merged_model.MergedReader(exact.path).read().hash != model.hash


def test_read__leaves_the_directory_as_it_was(run) -> None:
    run.begin(4)
    before = {path: path.stat().st_mtime_ns for path in run.path.rglob("*")}
    merged_model.MergedReader(run.path).read()
    assert {path: path.stat().st_mtime_ns for path in run.path.rglob("*")} == before


def commit_while_reading(monkeypatch, run: FakeRun, plan: dict[int, list[int]]) -> None:
    """plan: commits that come just before the n-th file is read (from 0)."""
    reads, read = [0], whole.read_staged

    def slow(folder: Path, staged: StagedFile, tensor: str, grid: Grid):
        for slot in plan.get(reads[0], ()):
            run.commit(slot)
        reads[0] += 1
        return read(folder, staged, tensor, grid)

    monkeypatch.setattr(whole, "read_staged", slow)


def test_read__newer_slots_meanwhile__gives_the_older_one_whole(run, monkeypatch) -> None:
    run.begin(6)
    commit_while_reading(monkeypatch, run, {1: [7, 8], 2: [9]})
    model = merged_model.MergedReader(run.path).read()
    assert (model.slot, slots(model)) == (6, [6, 4, 5])


def test_read__a_lower_slot_that_comes_late_meanwhile__is_read_again(run, monkeypatch) -> None:
    run.begin(6)
    run.commit(8)  # slot 7 is still being collected
    commit_while_reading(monkeypatch, run, {2: [7]})
    model = merged_model.MergedReader(run.path).read()
    assert (model.slot, slots(model)) == (8, [6, 7, 8])


def test_read__overtaken_by_two_rounds__is_read_again_and_not_for_ever(run, monkeypatch) -> None:
    run.begin(6)
    commit_while_reading(monkeypatch, run, {2: [7, 8, 9, 10, 11, 12]})
    assert merged_model.MergedReader(run.path).read().slot == 12
    commit_while_reading(monkeypatch, run, {n: [13 + 6 * n + k for k in range(6)] for n in range(100)})
    with pytest.raises(RunError, match=r"were replaced 8 times during reading; try again"):
        merged_model.MergedReader(run.path).read()


def test_read__beside_a_writer_at_full_speed__is_always_of_one_slot(run) -> None:
    run.begin(0)
    stop = threading.Event()

    def write() -> None:
        slot = 0
        while not stop.is_set():
            slot += 1
            run.commit(slot)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        reader, seen = merged_model.MergedReader(run.path), 0
        for _ in range(60):
            try:
                model = reader.read()
            except RunError:
                continue  # merges overtook the reader, because fsync is fast here
            seen += 1
            newest = [
                max([t for t in range(1, model.slot + 1) if t % FRAGMENTS == p], default=0) for p in range(FRAGMENTS)
            ]
            assert slots(model) == newest
            assert [float(model.tensors[name].flatten()[0]) for name in ("a", "c")] == [
                float(torch.tensor(newest[_fragment_of(run, name)] + 1 / 3).bfloat16()) for name in ("a", "c")
            ]
        assert seen
    finally:
        stop.set()
        writer.join()


def _fragment_of(run: FakeRun, name: str) -> int:
    return next(p.index for p in run.layout.fragments if any(t.name == name for t in p.tensors))


def test_read__a_damaged_commit__falls_back_to_the_one_before(run) -> None:
    run.begin(6)
    newest = run.folder / staged_name(0, Version(1, 6))
    whole = newest.read_bytes()
    reader = merged_model.MergedReader(run.path)
    at = whole.rindex(tensor_bytes(run.theta(0, 6)))
    for damaged in (whole[: len(whole) // 2], b"", whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :]):
        newest.write_bytes(damaged)
        model = reader.read()
        assert (model.slot, slots(model)) == (5, [3, 4, 5])
        (damage,) = model.damage
        assert "a commit of fragment 0 is damaged or missing" in damage
        assert newest.name in damage
    newest.unlink()
    (damage,) = reader.read().damage
    assert f"{newest.name} is missing" in damage
    newest.write_bytes(whole)
    assert reader.read().damage == ()
    for path in run.folder.glob("0000-*"):
        path.write_bytes(b"torn")
    with pytest.raises(RunError, match=r"fragment 0 of .* has no intact commit: 0000-1a"):
        reader.read()


def test_read__a_staged_file_without_a_line__is_void(run) -> None:
    run.begin(6)
    run.stage(0, 9)  # its syncer died before the line was written
    assert slots(merged_model.MergedReader(run.path).read()) == [6, 4, 5]
    (run.folder / staged_name(0, Version(1, 6))).unlink()
    with pytest.raises(RunError, match=r"fragment 0 of .* has no intact commit"):
        merged_model.MergedReader(run.path).read()


def tensor_bytes(flat: torch.Tensor) -> bytes:
    return flat.numpy().tobytes()


def test_read__of_what_is_no_run_or_has_nothing_yet__says_so(run, tmp_path) -> None:
    with pytest.raises(RunError, match=r"holds no run: run\.toml is missing; give the directory"):
        merged_model.MergedReader(tmp_path)
    with pytest.raises(NothingMergedError, match=r"nothing is merged yet .*: it has no version 0"):
        merged_model.MergedReader(run.path).read()
    (run.path / "layout.json").unlink()
    with pytest.raises(RunError, match=r"has no layout\.json because an older version"):
        merged_model.MergedReader(run.path).read()
    run_directory.open_rundir(tmp_path / "new", "r")
    with pytest.raises(NothingMergedError, match="no learner has joined"):
        merged_model.MergedReader(tmp_path / "new").read()


def test_read__of_another_layout__says_so(run) -> None:
    run.begin(2)
    other = make_layout((TensorSpec("a", (9,), "float32"), TensorSpec("b", (9,), "float32"), SPECS[2]), FRAGMENTS)
    run_directory.RunDir(run.path, "r").write_layout(other)
    with pytest.raises(RunError, match="holds files of two layouts"):
        merged_model.MergedReader(run.path).read()
    file = run.path / "layout.json"
    file.write_text(file.read_text().replace('"a"', '"z"'))
    with pytest.raises(RunError, match="fingerprint does not match"):
        merged_model.MergedReader(run.path).read()
    file.write_text("{")
    with pytest.raises(RunError, match=r"layout\.json cannot be read"):
        merged_model.MergedReader(run.path).read()


@pytest.mark.parametrize("damage", ["", "run_id = 'r'", "run_id = 'r'\npayload = 'fp7'", "payload = 'bf16'"])
def test_read__of_damaged_settings__says_so(run, damage) -> None:
    run.begin(2)
    run.path.joinpath("run.toml").write_text(damage)
    with pytest.raises(RunError, match=r"run\.toml is damaged.* in model/"):
        merged_model.MergedReader(run.path).read()


@pytest.mark.parametrize("phase", ["running", "over"])
def test_over__once_its_syncer_has_ended__and_ended_only_if_it_was_not_paused(run, phase: str) -> None:
    reader = merged_model.MergedReader(run.path)
    run.tape.append(PhaseLine(1, phase, 1, NO_REASON), sync=True)
    assert not reader.over
    run.tape.close()
    os.utime(newest_file(run.path / "tape"), (0, 0))
    assert reader.over
    assert reader.ended == (phase == "over")


def test_written__is_a_model_file_that_says_what_it_is(run, tmp_path) -> None:
    run.begin(4)
    model = merged_model.MergedReader(run.path).read()
    to = tmp_path / "to"
    to.mkdir()
    assert merged_model.newest_written(to) is None
    path = merged_model.write_merged(to, model)
    assert path == to / "model-00000004.safetensors"
    assert os.listdir(to) == [path.name]
    loaded = load_file(path)
    assert loaded.keys() == model.tensors.keys()
    assert all(
        loaded[name].view(torch.uint8).numpy().tobytes() == tensor.tobytes() for name, tensor in model.tensors.items()
    )
    with safe_open(path, framework="pt") as file:
        metadata = file.metadata()
    assert metadata["slot"] == "4"
    assert metadata["hash"] == model.hash
    assert metadata["run_id"] == "r"
    assert json.loads(metadata["versions"]) == [[1, 3], [1, 4], [1, 2]]
    (to / "model-00000009.safetensors").write_bytes(b"not ours")
    assert merged_model.newest_written(to) == (path, metadata)
