"""Slow tests: each names the fast one that covers the same promise, and `make slow PART=K/N` runs each once."""

from __future__ import annotations

import ast
from functools import cache
from pathlib import Path

import pytest

from tests.conftest import LONG, part_of

ROOT = Path(__file__).parent.parent
MARK = "pytest.mark.slow"


@cache
def tree_of(file: Path) -> ast.Module:
    return ast.parse(file.read_text())


def is_mark(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "slow" and ast.unparse(node) == MARK


def covers(name: str) -> bool:
    """Whether `FILE::FUNCTION` is a test of the default suite."""
    file, _, function = name.partition("::")
    if not (ROOT / file).is_file():
        return False
    body = tree_of(ROOT / file).body
    if any(isinstance(node, ast.Assign) and ast.unparse(node).startswith("pytestmark") for node in body):
        return False
    found = [node for node in body if isinstance(node, ast.FunctionDef) and node.name == function]
    return bool(found) and not any(ast.unparse(each).startswith(MARK) for each in found[0].decorator_list)


def test_every_slow_mark__names_a_fast_test() -> None:
    faults, count = [], 0
    for file in sorted((ROOT / "tests").rglob("test_*.py")):
        nodes = list(ast.walk(tree_of(file))) if MARK in file.read_text() else []
        calls = [node for node in nodes if isinstance(node, ast.Call) and is_mark(node.func)]
        bare = sum(map(is_mark, nodes)) - len(calls)
        names = [each.value for call in calls for each in call.args if isinstance(each, ast.Constant)]
        if bare or len(names) != len(calls):
            faults.append(f"{file.relative_to(ROOT)}: a slow mark without the name of a fast test")
        faults += [f"{file.relative_to(ROOT)}: {name}" for name in names if not covers(str(name))]
        count += len(calls)
    assert not faults
    assert count > 50


def test_long_files__exist() -> None:
    assert [file for file in LONG if not (ROOT / "tests" / file).is_file()] == []


def test_parts__have_each_file_once() -> None:
    files = [f"test_{number}.py" for number in range(10)]
    for count in (1, 3, 4, 12):
        parts = [part_of(f"{part}/{count}", files[::-1] * 2) for part in range(1, count + 1)]
        assert sorted(file for part in parts for file in part) == files
        assert max(map(len, parts)) - min(map(len, parts)) <= 1


@pytest.mark.parametrize("part", ["", "2", "0/4", "5/4", "1/0", "-1/4", "a/b", "1/2/3"])
def test_parts__that_cannot_be__are_a_usage_error(part: str) -> None:
    with pytest.raises(pytest.UsageError, match="must be K/N with K from 1 to N, for example 2/4"):
        part_of(part, [])
