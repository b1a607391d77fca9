"""`make gpu` keeps its page and its results, and each part runs at a tiny size without a GPU."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

from atoll.errors import RunError
from benchmarks.common import ROOT
from benchmarks.faults.peers import torchft_setup
from benchmarks.gpu import __main__ as trial
from benchmarks.gpu import corpus, losses, works
from benchmarks.gpu.page import FAILED, with_results
from benchmarks.gpu.scripts.llama import SIZES
from benchmarks.recipe.model import ByteModel

MACHINE = {"commit": "0123abcd", "GPUs": "1 x a GPU", "processor": "a CPU", "versions": "Atoll 0.12.0"}


def rows_below(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the first table below a heading, without its header."""
    _, _, rest = page.partition(f"# {heading}\n")
    table = rest[rest.index("\n|") :].strip().partition("\n\n")[0]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines()[2:]]


def text_of(page: str) -> list[str]:
    return [line for line in page.splitlines() if not line.startswith(("|", "Measured at", "Not measured"))]


@pytest.mark.parametrize("name", trial.PARTS)
def test_a_part__replaces_only_its_own_table__and_names_its_origin(name: str) -> None:
    before = trial.PAGE.read_text()
    heading = trial.PARTS[name].heading
    after = with_results(before, heading, [{"Check": r"a \1", "Result": "x | y\nz"}], MACHINE, minutes=2)
    assert "| a \\1 | x \\| y z |\n\nMeasured at commit 0123abcd, in 2.0 minutes. GPUs: 1 x a GPU." in after
    assert len(rows_below(after, heading)) == 1
    assert text_of(after) == text_of(before)
    for other in set(trial.PARTS.values()) - {trial.PARTS[name]}:
        assert rows_below(after, other.heading) == rows_below(before, other.heading)


@pytest.mark.parametrize("ending", [KeyboardInterrupt, RunError, TimeoutError])
def test_a_part_that_is_cut_off__keeps_its_rows(tmp_path: Path, monkeypatch, ending: type[BaseException]) -> None:
    def measure(folder, is_tiny):
        yield {"Check": "first", "Result": "passed"}
        raise ending

    monkeypatch.setitem(trial.PARTS, "works", trial.Part("Does it work?", measure))
    status = trial.run_command(trial.main, ["works", "--tiny", "--out", str(tmp_path)])
    page = (tmp_path / "gpu.md").read_text()
    assert status != 0
    assert rows_below(page, "Does it work?") == [["first", "passed"]]
    assert "and cut off" in page


def test_a_failed_check__is_on_the_page__and_in_the_exit_status(tmp_path: Path, monkeypatch) -> None:
    def fail() -> str:
        raise RunError("the reason")

    part = trial.Part("Does it work?", lambda folder, is_tiny: iter([works.row_of("a check", fail)]))
    monkeypatch.setitem(trial.PARTS, "works", part)
    assert trial.main(["works", "--tiny", "--out", str(tmp_path)]) == 1
    assert rows_below((tmp_path / "gpu.md").read_text(), "Does it work?") == [["a check", "FAILED: the reason"]]


def test_a_dry_run_of_one_part__keeps_the_others(tmp_path: Path, monkeypatch) -> None:
    for name in ("works", "muon"):
        part = trial.PARTS[name]._replace(measure=lambda folder, is_tiny: iter([{"Part": folder.name}]))
        monkeypatch.setitem(trial.PARTS, name, part)
        assert trial.main([name, "--tiny", "--out", str(tmp_path)]) == 0
    page = (tmp_path / "gpu.md").read_text()
    assert page.startswith("# A dry run")
    assert [rows_below(page, heading) for heading in ("Does it work?", "Muon")] == [[["works"]], [["muon"]]]


def test_without_a_gpu__one_line_says_so(monkeypatch, capsys) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert trial.run_command(trial.main, ["steps"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "no usable GPU" in line


@pytest.mark.parametrize(("name", "millions"), [("18M", 18), ("160M", 160), ("1.1B", 1126)])
def test_a_size__has_the_parameters_of_its_name(name: str, millions: int) -> None:
    with torch.device("meta"):
        model = ByteModel(SIZES[name].config)
    assert round(sum(parameter.numel() for parameter in model.parameters()) / 1e6) == millions


@pytest.mark.parametrize(("found", "further"), [((3, 2, 1), (8,)), ((1, 2, 3), (0.5,)), ((2, 1, 3), ())])
def test_tuning__goes_on_beyond_a_best_rate_at_the_edge(found: tuple[int, ...], further: tuple[float, ...]) -> None:
    assert losses.further_rates(dict(zip((1, 2, 4), found, strict=True))) == further


@pytest.mark.slow
def test_the_corpus__has_no_file_twice() -> None:
    texts = [text for text, _ in zip(corpus.source_texts(), range(5000), strict=False)]
    assert len(set(texts)) == 5000


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(("name", "row_count"), [("works", 13), ("steps", 2), ("syncer", 1), ("adamw", 3), ("muon", 3)])
def test_each_part__runs_at_a_tiny_size(tmp_path: Path, name: str, row_count: int) -> None:
    if name == "steps":
        torchft_setup.install()
    command = sys.executable, "-m", "benchmarks.gpu", name, "--tiny", "--out", tmp_path
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = rows_below((tmp_path / "gpu.md").read_text(), trial.PARTS[name].heading)
    assert len(rows) == row_count
    assert FAILED not in str(rows)
    assert "no merge" not in str(rows)
