"""The snippets of the guide to loops, and of its reference pages, run as they stand there."""

from __future__ import annotations

import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset

import atoll
from atoll.learner.data.permutation import rows_at
from atoll.learner.step_values import StepMetrics
from tests.support.data_fleet import Fleet, Site
from tests.support.fixed_leases import Reader
from tests.support.guide_snippets import names, way_back
from tests.support.paths import ROOT
from tests.support.processes.child import Start
from tests.support.step_values import SCALAR

PAGES = ("guide/training-loop.md", "guide/checkpoints.md", "reference/special-cases.md", "reference/data.md")
TEXT = "".join((ROOT / "docs" / page).read_text() for page in PAGES)
SNIPPETS = re.findall(r"```python\n(.*?)```", TEXT, flags=re.DOTALL)


def snippet(words: str) -> str:
    """The one that has these words."""
    (found,) = [text for text in SNIPPETS if words in text]
    return found


def test_the_way_back_to_torchtitan__gives_it_the_absolute_path_that_it_requires() -> None:
    config = SimpleNamespace(checkpointer=SimpleNamespace())
    exec(way_back("a", "r1", "step-7"), {"config": config})
    assert Path(config.checkpointer.initial_load_path) == Path.cwd() / "outputs/a/checkpoint/r1/step-7"


def test_a_loader_that_is_shorter_than_the_run__trains_to_its_end__and_the_file_loads(
    start: Start,
    tmp_path: Path,
) -> None:
    served = start("syncer", settings={"steps": 16, "interval": 4, "fragments": 2})
    space = names() | {"address": f"127.0.0.1:{served.expect('listening')['port']}"}
    exec(snippet("in learner.batches"), space)
    assert space["learner"].steps >= 16
    assert served.wait() == 0
    space["file"] = tmp_path / "run" / "model" / "model.safetensors"
    exec(snippet("atoll.load"), space)
    trained = space["model"].state_dict()
    fresh = space["fresh_model"].state_dict()
    for name in ("0.running_mean", "0.running_var", "1.weight"):
        torch.testing.assert_close(fresh[name], trained[name], atol=0.01, rtol=0.01)


def test_metrics__are_those_that_step_takes() -> None:
    found = StepMetrics(SCALAR)
    learner = SimpleNamespace(step=lambda tokens, loss, metrics: found.add(metrics))
    exec(snippet("grad_norm"), names() | {"learner": learner, "norm": torch.tensor(1.5)})
    assert found.pop() == (("grad_norm", 1.5),)


def test_scheduler__follows_the_run(start: Start) -> None:
    served = start("syncer", settings={"interval": 4, "fragments": 2})
    space = names() | {"address": f"127.0.0.1:{served.expect('listening')['port']}", "atoll": atoll}
    exec(snippet("OneCycleLR"), space)
    for _ in space["learner"].epochs():
        for _ in space["learner"].batches(space["loader"]):
            space["scheduler"].step()
            space["learner"].step(1)
    assert space["scheduler"].last_epoch == 17


def test_step_log_dir__holds_a_line_for_each_step(start: Start, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    served = start("syncer", settings={"steps": 1000, "interval": 4, "fragments": 2})
    space = names() | {"address": f"127.0.0.1:{served.expect('listening')['port']}", "atoll": atoll}
    exec(snippet("step_log_dir"), space)
    with space["learner"] as learner:
        for _ in range(3):
            learner.step(8, 1.0)
    (log,) = (tmp_path / "runs/first/steps").iterdir()
    assert len(log.read_text().splitlines()) == 3


def test_accumulation__drops_no_batch_at_the_end_of_an_epoch(start: Start) -> None:
    """3 batches per epoch, and 2 in a step."""
    served = start("syncer", settings={"interval": 4, "fragments": 2})
    space = names() | {"accumulate": 2}
    counts = []
    address = f"127.0.0.1:{served.expect('listening')['port']}"
    with atoll.join(space["model"], space["optimizer"], address, epochs=100) as space["learner"]:
        for _ in range(4):
            exec(snippet("accumulate"), space)
            counts.append(space["count"])
        assert (counts, space["learner"].steps) == ([4, 2, 4, 2], 6)


@pytest.mark.slow
def test_saved_state__goes_on_after_another_join(start: Start, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    served = start("syncer", settings={"steps": 1000, "interval": 4, "fragments": 2})
    space = names() | {"address": f"127.0.0.1:{served.expect('listening')['port']}", "atoll": atoll}
    space["optimizer"] = torch.optim.Adam(space["model"].parameters(), lr=0.1)
    with atoll.join(space["model"], space["optimizer"], address=space["address"], name="berlin") as learner:
        _, save_folder = atoll.checkpoint_folders("checkpoints", space["address"], name="berlin")
        space |= {"learner": learner, "save_folder": save_folder}
        space["model"](space["inputs"]).sum().backward()
        space["optimizer"].step()
        learner.step(tokens=8)
        exec(snippet("learner.state_dict"), space)
    monkeypatch.setenv("ATOLL_JOIN", space["address"])
    monkeypatch.setenv("ATOLL_NAME", "berlin")
    again = names() | {"atoll": atoll}
    again["optimizer"] = torch.optim.Adam(again["model"].parameters(), lr=0.1)
    exec(snippet("torch.load"), again)
    again["learner"].close()
    moments = [optimizer.state_dict()["state"][0]["exp_avg"] for optimizer in (space["optimizer"], again["optimizer"])]
    assert moments[0].abs().sum() > 0
    assert torch.equal(*moments)


def test_sampler__shares_the_rows() -> None:
    space = {"atoll": atoll, "DataLoader": DataLoader, "dataset": torch.arange(64)}
    exec(snippet("atoll.Sampler"), space)
    reader = space["loader"].sampler.leases = Reader(leased=64)
    assert next(iter(space["loader"])).tolist() == rows_at(0, 32, 64, "r").tolist()
    assert reader.rows.drawn == 32


class Indexed(IterableDataset):
    def __iter__(self):
        raise AssertionError("a shortcut never calls this")

    def __len__(self) -> int:
        return 20_000

    def __getitem__(self, index: int) -> int:
        return range(len(self))[index]


def test_shortcuts__read_a_stream_by_its_rows() -> None:
    def batches(loader: DataLoader, by) -> list[int]:
        fleet = Fleet()
        fleet.by = by
        return Site(fleet, lambda: loader).rows(100)

    dataset = Indexed()
    space = {"learner": SimpleNamespace(batches=batches), "loader": DataLoader(dataset, 10)}
    exec(snippet("rows"), space)
    assert len(set(space["batches"])) == 1000
    exec(snippet("by={web"), space | {"dataset": dataset, "Subset": Subset}, space)
    assert max(space["batches"]) < 12_000
    assert sum(row >= 9000 for row in space["batches"]) == pytest.approx(100, abs=30)


def test_all_snippets_are_here() -> None:
    words = re.findall(r'exec\(snippet\("([^"]+)"\)', Path(__file__).read_text())
    assert set(map(snippet, words)) == set(SNIPPETS)
