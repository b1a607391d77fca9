"""A real syncer for trainers in this process, and a pretrained model."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from atoll.learner.pytorch.api import Learner
from tests.scripts.tiny_gpt2 import VOCABULARY, tiny_gpt2
from tests.support.processes.child import Start
from tests.support.real_runs import address_of


class Step(NamedTuple):
    """A call of `Learner.step`, and the learning rate of its batch."""

    tokens: int
    loss: float
    rate: float
    metrics: dict[str, float] | None


@pytest.fixture
def run(start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """run(SETTING=...): start the syncer that learners in this process join, under the name "a".

    With `awaits_restart`, the run stays open after its learner has stopped, however long the next one takes to join.
    """

    def begin(directory: str = "run", *, awaits_restart: bool = False, **settings: Any) -> None:
        settings = {"interval": 4, "fragments": 2} | settings
        syncer = start("syncer", run_dir=str(tmp_path / directory), settings=settings, awaits_restart=awaits_restart)
        monkeypatch.setenv("ATOLL_JOIN", address_of(syncer))
        monkeypatch.setenv("ATOLL_NAME", "a")
        for module in ("learner.process.connection", "common.wait_notice"):  # a slow start would log a warning
            monkeypatch.setattr(f"atoll.{module}.REPORT_WAIT_AFTER_S", 60.0)

    return begin


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[Step]:
    """All calls of `Learner.step`."""
    calls = []
    step = Learner.step

    def record(self: Learner, tokens: Any, loss: Any, skipped: bool = False, metrics: Any = None) -> bool:
        calls.append(Step(int(tokens), float(loss), self._local.optimizers[0].param_groups[0]["lr"], metrics))
        return step(self, tokens, loss, skipped, metrics)

    monkeypatch.setattr(Learner, "step", record)
    return calls


@pytest.fixture
def base(tmp_path: Path) -> Path:
    """A pretrained model with a tokenizer of single characters."""
    characters = {chr(32 + number): number for number in range(VOCABULARY)}
    tokenizer = Tokenizer(models.WordLevel(characters, unk_token=" "))
    tokenizer.pre_tokenizer = pre_tokenizers.Split("", "isolated")
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, unk_token=" ", pad_token="!", eos_token="#").save_pretrained(
        tmp_path / "base"
    )
    tiny_gpt2().save_pretrained(tmp_path / "base")
    (tmp_path / "text.txt").write_text("THE FERRYMAN SAYS THAT THE LAGOON IS CALM. " * 50)
    return tmp_path / "base"


@pytest.fixture
def two_learners(start_atoll, start_python, tmp_path: Path) -> Callable[..., str]:
    """two_learners(WORDS, options=..., VARIABLE=...): run a script twice with the pasted line. Returns all output."""

    def train(*words: str, options: tuple[str, ...] = (), **environ: str) -> str:
        settings = ("--run", "run", "--listen", "127.0.0.1:0", "--set", "interval=8", "--expected-learners", "2")
        syncer = start_atoll("syncer", *settings, *options)
        assert any("ATOLL_JOIN=" in line for line in syncer.stdout)
        processes = [syncer, *(start_python(*words, ATOLL_JOIN=str(tmp_path / "run"), **environ) for _ in range(2))]
        with ThreadPoolExecutor() as pool:  # a full pipe would block its process
            outputs = list(pool.map(lambda process: process.communicate(timeout=240)[0], processes))
        assert [process.returncode for process in processes] == [0, 0, 0], outputs
        return "".join(outputs[1:])

    return train
