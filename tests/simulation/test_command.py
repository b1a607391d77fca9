"""`python -m tests.simulation`: its exit status, and the way from a broken rule to its replay."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.storage.tape.files import decode_line
from atoll.storage.tape.records import SeedLine
from atoll.syncer.machine.slots import rules as slot_rules
from tests.simulation import fuzz
from tests.simulation.__main__ import main
from tests.simulation.plan import Plan
from tests.simulation.random_plans import draw
from tests.simulation.search import Outcome

Output = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def _save_failures_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def fuzz_with(monkeypatch: pytest.MonkeyPatch, outcomes: list[str], *options: str) -> int:
    """Run a search whose seeds end as given, in the form `KIND TEXT`. Return the exit status."""

    def outcome(seed: int) -> Outcome:
        kind, _, text = outcomes[seed].partition(" ")
        if kind == "interrupt":
            raise KeyboardInterrupt
        return Outcome(seed, kind, text)

    monkeypatch.setattr(fuzz, "outcome", outcome)
    return main(["fuzz", "--seeds", str(len(outcomes)), "--jobs", "1", "--no-shrink", *options])


@pytest.mark.slow
def test_broken_rule__is_shrunk__and_the_last_line_replays_it(monkeypatch: pytest.MonkeyPatch, capsys: Output) -> None:
    with monkeypatch.context() as broken:
        broken.setattr(slot_rules, "clock_after", lambda clock, new_steps, **limits: clock + new_steps)
        assert main(["fuzz", "--seeds", "1", "--seed", "15", "--jobs", "1"]) == 4
        _, _, _, *words = capsys.readouterr().out.splitlines()[-1].split()
        assert main(words) == 4
    assert "by R2" in capsys.readouterr().out
    _, plan, _, trace = words
    assert Plan.load(Path(plan)).settings["steps"] < draw(15).settings["steps"]
    assert any(isinstance(decode_line(line)[2], SeedLine) for line in Path(trace).read_bytes().splitlines())
    assert main(words) == 0


@pytest.mark.parametrize(
    ("outcomes", "options", "status"),
    [
        (["ok", "ok"], [], 0),
        (["ok", "crash"], [], 1),
        (["crash", "liveness", "ok"], [], 5),
        (["liveness", "safety", "crash"], [], 4),
        (["ok"], ["--gate"], 6),
        (["ok", "crash"], ["--gate"], 1),
        (["safety", "interrupt"], [], 130),
        (["ok", "safety"], ["--minutes", "1e-9"], 0),
    ],
)
def test_exit_status(outcomes: list[str], options: list[str], status: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert fuzz_with(monkeypatch, outcomes, *options) == status


def test_one_failure_of_each_sort_is_saved__and_at_most_5(monkeypatch: pytest.MonkeyPatch) -> None:
    fuzz_with(monkeypatch, [f"safety {text}" for text in ("a 1", "a 2", "b", "c", "d", "e", "f")])
    assert [Plan.load(path) for path in sorted(fuzz.FAILURES_DIR.iterdir())] == list(map(draw, (0, 2, 3, 4, 5)))


@pytest.mark.parametrize("words", ["", "fuzz --seeds 0", "replay missing.json", "replay empty.json"])
def test_bad_input__exits_with_status_2(words: str) -> None:
    Path("empty.json").write_text("{}")
    with pytest.raises(SystemExit, match="2"):
        main(words.split())


@pytest.mark.slow
def test_several_jobs__run_every_seed(capsys: Output) -> None:
    assert main(["fuzz", "--seeds", "3", "--seed", "1", "--jobs", "2"]) == 0
    assert capsys.readouterr().out.splitlines()[-1].startswith("3 seeds in ")
