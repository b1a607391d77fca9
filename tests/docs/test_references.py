"""What the docs name exists, and what they draw is current."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import re
import shlex
from pathlib import Path

import click
import pytest

import atoll.plugin
from atoll.cli.main import COMMANDS, main
from atoll.monitor.analysis.finding import Alert
from tests.support.paths import ROOT
from tools import command_reference

PROTOCOL = (ROOT / "docs/internals/protocol.md").read_text()
TUNING = (ROOT / "docs/internals/tuning.md").read_text()
RULES = [line.strip("| ").split(" | ")[:4] for line in PROTOCOL.splitlines() if re.match(r"\| R\d+ ", line)]
RULES += [re.split(r"\n(?:- Code:|- Tests:)|(?<=\d\))\n", section) for section in TUNING.split("\n### ")[1:]]
"""Name, text, functions and tests of each rule."""


def names_in(path: Path) -> set[str]:
    tree = ast.parse(path.read_text())
    names = {n.name for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.ClassDef)}
    return names | {t.id for n in tree.body if isinstance(n, ast.Assign) for t in n.targets if isinstance(t, ast.Name)}


@pytest.mark.parametrize("cells", RULES, ids=lambda cells: cells[0])
def test_every_rule_names_a_function_and_a_test_that_exist(cells: list[str]) -> None:
    functions, tests = (re.findall(r"`([^`]+)`", cell) for cell in cells[2:4])
    assert functions
    assert tests
    for name in functions:
        resolve(name)

    for name in tests:
        file, _, test = name.partition("::")
        assert (ROOT / file).is_file(), name
        assert not test or test in names_in(ROOT / file), name


def resolve(name: str) -> object:
    """The object that a dotted path below atoll names."""
    parts = name.split(".")
    for cut in range(len(parts), 0, -1):
        module = ".".join([*(() if parts[0] in ("tests", "benchmarks", "simulator") else ("atoll",)), *parts[:cut]])
        try:
            found = importlib.util.find_spec(module)
        except ModuleNotFoundError:
            continue
        if found is None:
            continue
        thing: object = importlib.import_module(module)
        for part in parts[cut:]:
            thing = getattr(thing, part)
        return thing
    raise AssertionError(f"{name} does not exist")


def test_pictures_are_current() -> None:
    spec = importlib.util.spec_from_file_location("pictures", ROOT / "tools" / "pictures.py")
    assert spec is not None
    assert spec.loader is not None
    pictures = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(pictures)
    assert pictures.page(PROTOCOL) == PROTOCOL, "run python tools/pictures.py"


PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "tests/README.md",
    *sorted((ROOT / "docs").glob("*/*.md")),
]


def test_architecture__names_only_files_that_exist() -> None:
    files = [
        path.as_posix() for folder in ("src", "tests", "benchmarks", "tools") for path in (ROOT / folder).rglob("*.py")
    ]
    named = set(re.findall(r"[\w/]+\.py\b", (ROOT / "docs/internals/architecture.md").read_text()))
    assert len(named) > 40
    assert {name for name in named if not any(file.endswith(f"/{name}") for file in files)} == set()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_page__names_only_folders_and_files_that_exist(page: Path) -> None:
    paths = set(
        re.findall(r"\b(?:src|simulator|tests|benchmarks|tools|examples)/[\w/]*(?:\w\.\w+|/)", page.read_text())
    )
    assert {path for path in paths if not (ROOT / path).exists() and "/out/" not in path} == set()


def test_benchmarks__the_index_lists_every_command__and_pages_show_no_others() -> None:
    commands = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__")
        for path in (ROOT / "benchmarks").rglob("*.py")
        if {"out", "scripts"}.isdisjoint(path.relative_to(ROOT).parts)
        and (path.stem == "__main__" or '__name__ == "__main__"' in path.read_text())
    } - {"benchmarks.faults.peers.train", "benchmarks.speed.delay_site"}  # other benchmarks start these
    assert set(re.findall(r"\| `(benchmarks[\w.]+)`", (ROOT / "benchmarks/README.md").read_text())) == commands
    assert {name for page in PAGES for name in re.findall(r"-m (benchmarks[\w.]+)", page.read_text())} <= commands


def test_users_meet_only_the_listed_variables() -> None:
    listed = set(re.findall(r"^\| `(ATOLL_\w+)`", (ROOT / "docs/reference/command-line.md").read_text(), re.MULTILINE))
    examples = [path for path in (ROOT / "examples").rglob("*.*") if path.suffix != ".pyc"]
    texts = [path.read_text() for path in (*PAGES, *examples) if "internals" not in path.parts]
    assert {name for text in texts for name in re.findall(r"\bATOLL_\w+", text)} == listed
    assert len(listed) <= 5


COMMANDS_SHOWN = [
    (page.name, re.split("  #| > ", line)[0])
    for page in PAGES
    for block in re.findall(r"^```\w*\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)
    for line in block.replace("\\\n", "").splitlines()
    if line.startswith("atoll ")
]


@pytest.mark.parametrize(("page", "line"), COMMANDS_SHOWN)
def test_commands_that_a_page_shows__have_these_options(page: str, line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(click.Command, "invoke", lambda command, ctx: 0)  # parses, but starts nothing
    monkeypatch.setattr("atoll.cli.values.location_of", Path)  # it would contact the bucket
    assert main(shlex.split(line)[1:]) == 0


def test_the_guide_to_integrations__shows_the_examples_code() -> None:
    page = (ROOT / "docs/guide/integrations.md").read_text()
    files = [path for suffix in ("py", "toml") for path in (ROOT / "examples/olmo_core").rglob(f"*.{suffix}")]
    blocks = re.findall(r"^```(?:python|toml)\n(.*?)^```", page, re.DOTALL | re.MULTILINE)
    assert len(blocks) == 3
    assert [block for block in blocks if not any(block in path.read_text() for path in files)] == []


def test_every_public_name_for_integrations__exists_and_is_documented() -> None:
    page = (ROOT / "docs/reference/plugin.md").read_text()
    for name in atoll.plugin.__all__:
        assert getattr(atoll.plugin, name).__name__ == name
        assert re.search(rf"[.`]{name}\b", page), name


def test_the_reference_of_commands__is_current() -> None:
    page = command_reference.PAGE.read_text()
    assert command_reference.page(page) == page, "run python tools/command_reference.py"
    assert set(re.findall(r"^## atoll (\w+)", page, re.MULTILINE)) == set(COMMANDS)
    assert "- `--hang-timeout" in page, "the options of --help-all are there too"
    assert [line for line in page.splitlines() if line.count("Default:") > 1] == []


def test_the_page_of_errors__quotes_messages_that_exist() -> None:
    nodes = (node for path in (ROOT / "src/atoll").rglob("*.py") for node in ast.walk(ast.parse(path.read_text())))
    texts = "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant))
    cells = re.findall(r"^\| (`.*?`) \|", (ROOT / "docs/reference/errors.md").read_text(), re.MULTILINE)
    quotes = [quote for cell in cells for quote in cell.split("`")[1::2]]
    assert len(quotes) > 10
    assert [quote for quote in quotes if quote not in texts] == []


def test_the_readme__links_every_page_for_users() -> None:
    pages = {path.relative_to(ROOT).as_posix() for path in PAGES if path.parent.name in ("guide", "reference")}
    table = (ROOT / "README.md").read_text().partition("## Pages")[2]
    assert pages - set(re.findall(r"\]\((.*?)\)", table)) == set()


def test_the_guide_to_long_runs__explains_every_kind_of_alert() -> None:
    table = (ROOT / "docs/guide/long-runs.md").read_text().partition("| Kind |")[2]
    explained = {kind for cell in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE) for kind in cell.split("`")[1::2]}
    assert explained == {*Alert, "AtollSyncerDown"}
