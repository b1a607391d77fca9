"""Integer buffers reach the model file and late sites with their present values (R29)."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import atoll
from atoll.cli.main import main
from atoll.errors import LayoutError
from atoll.learner.pytorch.constants import Constants, HeldConstant
from atoll.learner.pytorch.names import ModelTensors
from atoll.protocol.messages import ConstantPart
from atoll.testing.waiting import wait_for
from tests.support.real_runs import address_of
from tests.support.tapes import tape_lines

DTYPES = (torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64)


def network() -> nn.Module:
    model = nn.Linear(8, 8)
    for index, dtype in enumerate(DTYPES):
        model.register_buffer(f"flags{index}", torch.zeros(3, dtype=dtype))
    model.register_buffer("count", torch.tensor(2**60))
    return model


def constants_of(model: nn.Module) -> Constants:
    held = [HeldConstant(name, ConstantPart(name, 0, bytes(buffer.nbytes))) for name, buffer in model.named_buffers()]
    return Constants(ModelTensors(model), held)


def test_the_runs_values__are_written__and_must_fit() -> None:
    constants_of(model := network())
    assert model.count == 0
    with pytest.raises(LayoutError, match="constant 'count'"):
        Constants(ModelTensors(model), [HeldConstant("count", ConstantPart("count", 0, b"1"))])


def test_a_buffer__is_reported_from_its_first_change_on__also_if_it_is_replaced_or_reset() -> None:
    constants = constants_of(model := network())
    assert constants.read_changes()() == ()
    model.flags0 = torch.tensor([True, False, True])
    model.flags1 = torch.ones(7, dtype=torch.uint8)
    pending = constants.read_changes()
    model.flags0.zero_()
    assert pending() == (ConstantPart("flags0", 0, b"\1\0\1"),)
    assert constants.read_changes()() == (ConstantPart("flags0", 0, bytes(3)),)


def test_late_sites_the_model_file_and_an_export__have_the_present_values(start, tmp_path) -> None:
    def join(model: nn.Module, name: str) -> atoll.Learner:
        return atoll.join(model, torch.optim.SGD(model.parameters(), 0.1), address, name=name)

    def step() -> bool:
        model.count += 1
        return learner.step(8)

    syncer = start("syncer", settings={"steps": 40, "interval": 4, "fragments": 2})
    address = address_of(syncer)
    with join(model := network(), "a") as learner:
        for name in (f"flags{index}" for index in range(len(DTYPES))):
            model.get_buffer(name)[1] = 1
        for _ in range(12):
            step()
        slots = lambda: tape_lines(tmp_path / "run", "slotline")  # noqa: E731
        wait_for(lambda: any(line["merged"] and line["fragment"] == 0 for line in slots()), "a merge")
        join(late := network(), "b").close()
        while step():
            pass
    assert [late.get_buffer(f"flags{index}").tolist() for index in range(len(DTYPES))] == [[0, 1, 0]] * len(DTYPES)
    assert late.count > 2**60
    assert syncer.wait() == 0
    assert main(["export", str(tmp_path / "run"), "--to", str(tmp_path / "export")]) == 0
    for file in tmp_path / "run/model/model.safetensors", *(tmp_path / "export").glob("*.safetensors"):
        stored = load_file(file)
        assert all(torch.equal(stored[name], buffer) for name, buffer in model.named_buffers() if name != "count")
        assert 2**60 + 40 <= stored["count"] <= model.count
