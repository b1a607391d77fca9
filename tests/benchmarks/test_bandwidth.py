"""`python -m benchmarks.paper.bandwidth`: by hand where that is possible, and the published table."""

from __future__ import annotations

import json
from pathlib import Path
from xml.etree import ElementTree

import numpy as np
import pytest

from benchmarks.paper.bandwidth import main
from benchmarks.paper.bandwidth_model import GRID, Method, Network, needed, steady_gbit_per_s, utilization
from benchmarks.paper.bandwidth_table import cells
from benchmarks.paper.goodput.command import main as goodput_main
from tests.support.paths import ROOT

Said = pytest.CaptureFixture[str]
DOCS = ROOT / "docs/images"
ONE_LAYER = Network(parameters=1e9, layers=1, step_s=1.0)


def test_one_layer_by_hand() -> None:
    """16 Gbit after each step: nothing can go on before they are there."""
    rates = np.array([8.0, 16.0, 160.0])
    assert utilization(ONE_LAYER, Method(interval=1), rates) == pytest.approx([1 / 3, 1 / 2, 1 / 1.1])
    assert utilization(ONE_LAYER, Method(interval=10), rates) == pytest.approx([10 / 12, 10 / 11, 10 / 10.1])


def test_overlap_hides_what_fits_into_a_step() -> None:
    hidden = utilization(ONE_LAYER, Method(interval=10, overlap=1), np.array([16.0, 8.0]))
    assert hidden == pytest.approx([1.0, 10 / 11])


def test_more_rate_never_computes_less() -> None:
    network = Network(parameters=1e10, layers=48, step_s=0.8)
    for method in (
        Method(interval=1),
        Method(interval=100, fragments=16),
        Method(interval=24, overlap=2, fragments=24),
    ):
        shares = utilization(network, method, GRID)
        assert (np.diff(shares) >= -1e-9).all()
        assert 0 < shares[0] <= shares[-1] <= 1 + 1e-9


def test_what_no_link_reaches_is_infinite() -> None:
    assert needed(Network(parameters=1e13, layers=2, step_s=0.1), Method(interval=1), [0.5]) == [float("inf")]


def test_steady_traffic() -> None:
    assert steady_gbit_per_s(ONE_LAYER, 8) == pytest.approx(2.0)


def test_published_table() -> None:
    found = cells()
    assert len(found) == 75
    assert sum(abs(cell.steps) <= 1 for cell in found) >= 0.9 * len(found)


def test_command(capsys: Said) -> None:
    assert main(["--table", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["cells"]) == 75
    assert main(["--link", "5 Gbit/s"]) == 0
    assert "At 5 Gbit/s: at most 60%." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--link", "0 Gbit/s"], 'link="0 Gbit/s" must be above 0'),
        (["--link", "8 GBps"], "write '8 GB/s' or '8 Gbit/s'"),
        (["--layers", "0"], "layers=0 must be between 1 and 10000"),
        (["--interval", "0"], "interval=0 must be between 1 and"),
        (["--bits", "0"], "bits=0 must be above 0"),
        (["--parameters", "-1B"], "must be above 0"),
        (["--step", "1 fortnight"], "unit 'fortnight' is not a time unit"),
    ],
)
def test_command__bad_input_is_one_line(words: list[str], message: str, capsys: Said) -> None:
    assert main(words) == 2
    said = capsys.readouterr().err
    assert message in said
    assert said.count("\n") == 1


@pytest.mark.parametrize(
    "name",
    [
        "bandwidth",
        pytest.param(
            "goodput",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_charts__have_the_labels_of_those_in_the_docs(name: str, tmp_path: Path) -> None:
    file = tmp_path / f"{name}.svg"
    assert (goodput_main if name == "goodput" else main)(["--table", "--picture", str(file)]) == 0
    drawn, kept = (
        [element.text for element in ElementTree.parse(path).iter("{http://www.w3.org/2000/svg}text")]
        for path in (file, DOCS / file.name)
    )
    assert drawn
    assert drawn == kept, f"run python -m benchmarks.paper.{name} --table --picture docs/images/{name}.svg"


def test_a_picture_needs_the_table_and_a_place(tmp_path: Path, capsys: Said) -> None:
    for words in (["--picture", "x.svg"], ["--table", "--picture", str(tmp_path / "no" / "x.svg")]):
        assert main(words) == 2
        assert "picture" in capsys.readouterr().err
