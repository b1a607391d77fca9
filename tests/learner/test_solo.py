"""With ATOLL_JOIN=off, a script trains as it would without Atoll. Its readers also work without any learner."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from itertools import islice
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import atoll
from atoll.cli.main import main
from atoll.errors import ConfigError, FinishedError
from atoll.learner.api import running_learners
from atoll.learner.data import leases, plain
from atoll.learner.pytorch import solo
from atoll.learner.pytorch.solo import SoloLearner


@pytest.fixture(autouse=True)
def off(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ATOLL_JOIN", "off")
    monkeypatch.delenv("ATOLL_NAME", raising=False)
    monkeypatch.delitem(leases.inherited(), leases.LEARNER_PID, raising=False)
    monkeypatch.setattr(leases, "_newest", {})
    yield
    for learner in running_learners():
        learner.close()


class Script:
    def __init__(self, *address: str, **arguments: Any) -> None:
        self.model = torch.nn.Linear(2, 2)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.learner = atoll.join(self.model, self.optimizer, *address, **arguments)

    def step(self, *tokens: int) -> bool:
        self.model(torch.ones(2)).sum().backward()
        self.optimizer.step()
        return self.learner.step(*tokens)


def test_it_has_the_public_names_and_arguments_of_a_learner() -> None:
    names = {name for name in dir(atoll.Learner) if not name.startswith("_")} - {"shares_parameters"}
    assert names <= set(dir(SoloLearner))
    for method in ("step", "follow"):
        assert inspect.signature(getattr(SoloLearner, method)) == inspect.signature(getattr(atoll.Learner, method))


@pytest.mark.parametrize("length", [{"steps": 10}, {"tokens": 640}, {"tokens": 600}])
@pytest.mark.parametrize("resumed_step", [0, 4, 10])
def test_a_recipe__keeps_its_whole_batch__and_resumes_its_schedule(length: dict, resumed_step: int) -> None:
    script = Script("syncer:7700", **length, batch_tokens=64, micro_batch_tokens=8, resumed_step=resumed_step)
    learner = script.learner
    assert (learner.accumulation, learner.lr_factor, learner.translation.lr_factor) == (8, 1, 1)
    positions = []
    while learner.running:
        positions.append(learner.recipe_step)
        script.step()
    assert positions == list(range(resumed_step, 10))
    assert learner.recipe_step == learner.checkpoint_step == 10
    with pytest.raises(FinishedError):
        script.step()


def test_a_length_in_tokens__counts_what_step_reports() -> None:
    script = Script(tokens=100)
    assert [script.step(tokens) for tokens in (10, 50, 39, 1)] == [True, True, True, False]


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(8))


@pytest.mark.parametrize("accumulation", [1, 3])
@pytest.mark.parametrize(
    "loader",
    [DataLoader(range(8), 2), DataLoader(Stream(), 2), DataLoader(range(8), 2, sampler=atoll.Sampler(range(8)))],
    ids=["rows", "stream", "sampler"],
)
def test_each_epoch__is_one_pass(loader: DataLoader, accumulation: int) -> None:
    script = Script(epochs=3)
    epochs: dict[int, list[int]] = {}
    for epoch in script.learner.epochs():
        for count, batch in enumerate(script.learner.batches(loader), 1):
            epochs.setdefault(epoch, []).extend(batch.tolist())
            script.model(torch.ones(2)).sum().backward()
            if count % accumulation == 0:
                script.optimizer.step()
            script.learner.step(2)
    assert {epoch: sorted(rows) for epoch, rows in epochs.items()} == {epoch: list(range(8)) for epoch in range(3)}


@pytest.mark.parametrize(
    "sampler",
    [lambda _: None, lambda _: atoll.Sampler(range(8)), lambda rank: DistributedSampler(range(8), 2, rank)],
    ids=["plain", "atoll's", "distributed"],
)
def test_ranks__divide_each_pass_over_a_loader(monkeypatch: pytest.MonkeyPatch, sampler) -> None:
    epochs: dict[int, list[int]] = {0: [], 1: []}
    for rank in range(2):
        monkeypatch.setattr(solo, "_place_in_data", lambda *_, rank=rank: plain.SoloData(rank=rank, ranks=2))
        loader = DataLoader(range(8), 2, sampler=sampler(rank))
        length = len(loader)
        script = Script(epochs=2)
        for epoch in script.learner.epochs():
            for batch in script.learner.batches(loader):
                epochs[epoch] += batch.tolist()
                script.step(2)
        assert len(loader) == length
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(8))
    assert epochs[0] != epochs[1] or sampler(0) is None


def test_without_epochs__one_loop_lasts_for_all_steps__in_a_new_order_for_each_pass() -> None:
    script = Script(steps=20)
    loader = DataLoader(range(8), sampler=DistributedSampler(range(8), num_replicas=1, rank=0))
    rows = [int(row) for row in script.learner.batches(loader) if script.step(1) or True]
    assert len(rows) == 20
    assert rows[:8] != rows[8:16]


def test_a_scheduler__moves_with_the_scripts_own_calls() -> None:
    optimizer = torch.optim.SGD((model := torch.nn.Linear(2, 2)).parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    learner = atoll.join(model, optimizer, steps=100, scheduler=scheduler)
    optimizer.step()
    scheduler.step()
    learner.step(1)
    assert optimizer.param_groups[0]["lr"] == 0.5


def test_files__repeat_while_it_trains__and_make_one_pass_before_and_after() -> None:
    assert list(atoll.files("abc")) == list("abc")
    script = Script(epochs=2)
    files = []
    for file in atoll.files("abc"):
        files.append(file)
        if not script.step(1):
            break
    assert files[:6] == list("abcabc")
    assert len(files) <= 7, "a file counts as read when the next one is drawn"
    assert list(atoll.files("abc")) == list("abc")


@pytest.mark.parametrize("length", [{"steps": 10}, {"epochs": 2, "steps_per_epoch": 10}], ids=["steps", "epochs"])
@pytest.mark.parametrize("reader", [atoll.files, atoll.Sampler])
def test_after_a_resume__readers_continue_with_unread_data(reader, length: dict) -> None:
    Script(**length)
    whole = list(islice(reader(range(10)), 20))
    Script(**length, resumed_step=4)
    assert list(islice(reader(range(10)), 16)) == whole[4:]


def test_a_stream_that_understates_its_length__is_read_to_its_end() -> None:
    class Understated(Stream):
        def __len__(self) -> int:
            return 3

    script = Script(steps=8)
    assert [row for row in script.learner.batches(Understated()) if script.step(1) or True] == list(range(8))


@given(st.integers(1, 40), st.integers(1, 9))
def test_ranks__divide_a_list__and_none_is_left_without_data(count: int, ranks: int) -> None:
    parts = [plain.own_positions(count, rank, ranks) for rank in range(ranks)]
    positions = sorted(position for part in parts for position in part)
    assert all(parts)
    assert positions == list(range(count)) if count >= ranks else set(positions) == set(range(count))


class Files(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return atoll.files(range(7))


@pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")
def test_without_a_learner__workers_divide_the_files__but_those_of_a_learner_cannot() -> None:
    loader = DataLoader(Files(), batch_size=None, num_workers=2)
    assert sorted(loader) == list(range(7))
    Script(steps=1)
    with pytest.raises(ConfigError, match="in a loader's workers"):
        list(loader)


def test_a_sampler_without_a_learner__makes_one_shuffled_pass() -> None:
    rows = list(atoll.Sampler(range(3000)))
    assert rows != sorted(rows) == list(range(3000))


@pytest.mark.parametrize("reader", [lambda: atoll.files("abc"), lambda: iter(atoll.Sampler("abc"))])
def test_a_reader_that_began_before_join__is_an_error(reader) -> None:
    early = reader()
    next(early)
    with pytest.raises(ConfigError, match="draw the first batch after join"):
        Script(steps=5).step(1)
    script = Script(steps=5)
    assert len(list(islice(reader(), 5))) == 5
    assert script.step(1), "the early reader is a validation now"
    early.close()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({}, "no run sets the length"),
        ({"steps": 1, "batch_tokens": 64}, "belong together"),
        ({"steps": 1, "micro_batch_tokens": 64}, "belong together"),
        ({"steps": 1, "batch_tokens": 32, "micro_batch_tokens": 2048}, "count both in tokens"),
        ({"steps": 1, "batch_tokens": 0, "micro_batch_tokens": 0}, "batch_tokens=0 must be a whole number"),
        ({"steps": 1, "batch_tokens": "4M", "micro_batch_tokens": 1}, "batch_tokens='4M' must be"),
        ({"steps": 1, "batch_tokens": 8, "micro_batch_tokens": 1.5}, "micro_batch_tokens=1.5 must be"),
        ({"steps": 1, "resumed_step": 2}, "resumed_step=2 is beyond the script's 1 steps"),
        ({"tokens": 9, "resumed_step": 2}, "gives no position.*pass batch_tokens="),
        ({"epochs": 9, "resumed_step": 2}, "gives no position.*pass steps_per_epoch="),
        ({"steps": 1, "resumed_step": torch.tensor(0.5)}, "must be a whole number"),
        ({"steps": 1, "resumed_step": -1}, "resumed_step=-1 must be"),
        ({"steps": 1, "resumed_step": None}, "resumed_step=None must be"),
    ],
)
def test_wrong_arguments__are_named(arguments: dict, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        Script(**arguments)


def test_what_needs_the_recipe__says_so() -> None:
    script = Script(tokens=100)
    for use in (lambda: script.learner.accumulation, lambda: script.learner.recipe_step, script.step):
        with pytest.raises(ConfigError, match="batch_tokens="):
            use()


def test_a_script_that_ignores_its_accumulation__is_refused() -> None:
    with pytest.raises(ConfigError, match=r"has not read learner\.accumulation.*here: 8"):
        Script(steps=9, batch_tokens=64, micro_batch_tokens=8).step()


def test_a_missing_ticket__remains_an_error__which_names_the_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ATOLL_JOIN")
    with pytest.raises(ConfigError, match="To train alone, set ATOLL_JOIN=off"):
        Script(steps=1)


def test_commands__run_the_script_itself__or_name_what_is_wrong(start_atoll, tmp_path, capsys) -> None:
    (tmp_path / "train.py").write_text("print('alone'); raise SystemExit(7)")
    alone = start_atoll("run", "train.py", ATOLL_JOIN="off")
    assert (alone.communicate()[0], alone.returncode) == ("alone\n", 7)
    assert not (tmp_path / "runs").exists()
    assert main(["run", "--learners", "2", str(tmp_path / "train.py")]) == main(["status"]) == 2
    assert capsys.readouterr().err.count("ATOLL_JOIN=off") == 2
