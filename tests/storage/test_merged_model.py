"""Reading the merged model of a running run: from one slot, or not at all."""

from __future__ import annotations

import json
import os

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file

from atoll.errors import NothingMergedError, OvertakenError, RunError
from atoll.protocol.reasons import NO_REASON
from atoll.storage.checkpoints import merged_model
from atoll.storage.checkpoints import reader as checkpoints
from atoll.storage.directory import run_directory
from atoll.storage.tape.files import newest_file
from atoll.storage.tape.records import PhaseLine
from atoll.tensors.layout import TensorSpec, make_layout
from tests.support.fake_run import FRAGMENTS, SPECS, FakeRun, exported, spoil
from tests.support.reference.codec import decode, encode


@pytest.fixture
def run(tmp_path) -> FakeRun:
    return FakeRun(tmp_path / "run")


def slots(model: merged_model.MergedModel) -> list[int]:
    return [version.n for version in model.versions]


def test_read__after_each_slot__has_every_fragment_at_its_newest(run) -> None:
    run.begin(0)
    reader = merged_model.MergedReader(run.path)
    assert reader.read(exported)[0].slot == 0
    for slot in range(1, 9):
        run.commit(slot)
        model, _ = reader.read(exported)
        assert (model.slot, model.run_id) == (slot, "r")
        assert slots(model) == [max((t for t in range(1, slot + 1) if t % FRAGMENTS == p), default=0) for p in range(3)]
        assert reader.versions() == model.versions


def test_read__has_the_models_names_shapes_and_dtypes_and_the_published_bits(run) -> None:
    run.begin(5)
    model, tensors = merged_model.MergedReader(run.path).read(exported)
    assert {name: (tuple(t.shape), getattr(torch, t.dtype.name)) for name, t in tensors.items()} == {
        "a": ((2, 3), torch.float32),
        "b": ((5,), torch.bfloat16),
        "c": ((4,), torch.float32),
    }
    for fragment, version in zip(run.layout.fragments, model.versions, strict=True):
        published = decode(encode(run.theta(fragment.index, version.n), "bf16"), "bf16", fragment.size)
        assert torch.equal(
            torch.cat([torch.from_numpy(tensors[t.name].astype("f4")).flatten() for t in fragment.tensors]),
            published,
        )
    exact = FakeRun(run.path.parent / "exact", payload="fp32")
    exact.begin(5)
    assert merged_model.MergedReader(exact.path).read(merged_model.hash_of) != merged_model.hash_of(model)


def test_read__leaves_the_directory_as_it_was(run) -> None:
    run.begin(4)
    before = {path: path.stat().st_mtime_ns for path in run.path.rglob("*")}
    merged_model.MergedReader(run.path).read(exported)
    assert {path: path.stat().st_mtime_ns for path in run.path.rglob("*")} == before


def test_read__of_a_checkpoint_that_is_removed_meanwhile__says_so(run, monkeypatch) -> None:
    def remove(*args):
        run.commit(7, save=False)
        run.save(removed=(run.file(6).parent.name,))
        run.file(6).unlink()
        monkeypatch.undo()
        return checkpoints.read_tensors(*args)

    run.begin(6)
    monkeypatch.setattr(checkpoints, "read_tensors", remove)
    with pytest.raises(OvertakenError, match="try again"):
        run.slots()
    assert run.slots() == [6, 7, 5]


def test_read__a_damaged_checkpoint__is_skipped_for_the_one_before(run) -> None:
    run.begin(6)
    newest = run.file(6)
    reader = merged_model.MergedReader(run.path)
    whole = newest.read_bytes()
    for damaged in (whole[:-1], whole[:100], b"", whole[:-1] + b"?", b"\xff" * len(whole), None):
        newest.unlink() if damaged is None else newest.write_bytes(damaged)
        model, _ = reader.read(exported)
        assert (model.slot, slots(model)) == (5, [3, 4, 5])
        (damage,) = model.damage
        assert f"the checkpoint of slot 6 is skipped: {newest}" in damage
    newest.write_bytes(whole)
    assert (reader.read(exported)[0].damage, load_file(newest).keys()) == ((), {"theta"})
    for slot in range(7):
        spoil(run.file(slot))
    with pytest.raises(RunError, match="has no intact checkpoint"):
        reader.read(exported)


def test_read__files_without_a_line__are_void(run) -> None:
    run.begin(6)
    run.commit(7, save=False)
    run.write_files()
    assert run.slots() == [6, 4, 5]


def test_read__of_what_is_no_run_or_has_nothing_yet__says_so(run, tmp_path) -> None:
    with pytest.raises(RunError, match=r"holds no run: run\.toml is missing; give the directory"):
        merged_model.MergedReader(tmp_path)
    with pytest.raises(NothingMergedError, match=r"nothing is merged yet .*: it has no model"):
        merged_model.MergedReader(run.path).read(exported)
    run.begin(0)
    (run.path / "layout.json").unlink()
    with pytest.raises(RunError, match=r"layout\.json is missing"):
        merged_model.MergedReader(run.path).read(exported)
    run_directory.open_rundir(tmp_path / "new", "r")
    with pytest.raises(NothingMergedError, match="nothing is merged yet"):
        merged_model.MergedReader(tmp_path / "new").read(exported)


def test_read__of_another_layout__says_so(run) -> None:
    run.begin(2)
    other = make_layout((TensorSpec("a", (9,), "float32"), TensorSpec("b", (9,), "float32"), SPECS[2]), FRAGMENTS)
    run_directory.RunDir(run.path, "r").write_layout(other, shards=1)
    with pytest.raises(RunError, match="no intact checkpoint"):
        merged_model.MergedReader(run.path).read(exported)
    file = run.path / "layout.json"
    file.write_text(file.read_text().replace('"a"', '"z"'))
    with pytest.raises(RunError, match="fingerprint does not match"):
        merged_model.MergedReader(run.path).read(exported)
    file.write_text("{")
    with pytest.raises(RunError, match=r"layout\.json cannot be read"):
        merged_model.MergedReader(run.path).read(exported)


@pytest.mark.parametrize("damage", ["", "run_id = 'r'", "run_id = 'r'\npayload = 'fp7'", "payload = 'bf16'"])
def test_read__of_damaged_settings__says_so(run, damage) -> None:
    run.begin(2)
    run.path.joinpath("run.toml").write_text(damage)
    with pytest.raises(RunError, match=r"run\.toml is damaged.*restore it"):
        merged_model.MergedReader(run.path).read(exported)


@pytest.mark.parametrize("phase", ["running", "over"])
def test_over__once_its_syncer_has_ended__and_ended_only_if_it_was_not_paused(run, phase: str) -> None:
    reader = merged_model.MergedReader(run.path)
    run.tape.append(PhaseLine(1, phase, 1, NO_REASON), sync=True)
    assert not reader.is_inactive
    run.tape.close()
    for path in (newest_file(run.path / "tape"), *(run.path / "terms").iterdir()):
        os.utime(path, (0, 0))
    assert reader.is_inactive
    assert reader.has_ended == (phase == "over")


def test_written__is_a_model_file_that_says_what_it_is(run, tmp_path) -> None:
    run.begin(4)
    model, tensors = merged_model.MergedReader(run.path).read(exported)
    to = tmp_path / "to"
    to.mkdir()
    assert merged_model.newest_written(to) is None
    path, model_hash = merged_model.write_merged(to, model)
    assert path == to / "model-00000004.safetensors"
    assert os.listdir(to) == [path.name]
    loaded = load_file(path)
    assert loaded.keys() == tensors.keys()
    assert all(loaded[name].view(torch.uint8).numpy().tobytes() == tensor.tobytes() for name, tensor in tensors.items())
    with safe_open(path, framework="pt") as file:
        metadata = file.metadata()
    assert metadata["slot"] == "4"
    assert metadata["hash"] == model_hash == merged_model.hash_of(model)
    assert json.loads(metadata["aliases"]) == {"c": ["d"]}
    assert metadata["run_id"] == "r"
    assert json.loads(metadata["versions"]) == [[1, 3], [1, 4], [1, 2]]
    (to / "model-00000009.safetensors").write_bytes(b"not ours")
    assert merged_model.newest_written(to) == (path, metadata)
