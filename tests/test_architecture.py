"""Who may import whom, and what the state machines may not touch."""

from __future__ import annotations

import ast
import graphlib
import importlib
import re
import subprocess
import sys
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import get_args

import pytest

import atoll.plugin
from atoll.cli.main import COMMANDS
from atoll.protocol.config import RunConfig
from atoll.storage.tape.records import Record
from tests.support.paths import ROOT

SOURCE = ROOT / "src" / "atoll"

BASE = {"plan", "policy", "protocol", "method", "tensors", "common"}
ALLOWED = {
    "common": set[str](),
    "tensors": {"common"},
    "method": {"tensors", "common"},
    "protocol": {"method", "tensors", "common"},
    "plan": {"protocol", "method", "tensors", "common"},
    "policy": {"protocol", "method", "tensors", "common"},
    "storage": BASE,
    "network": BASE,
    # None of the three processes imports another: shared code is in `protocol`.
    "learner": {"storage", *BASE},
    "agent": {"network", *BASE},
    "syncer": {"monitor", "network", "storage", *BASE},
    "monitor": {"network", "storage", *BASE},
    "control": {"syncer", "monitor", "storage", *BASE},
    "export": {"control", "plugin", "learner", "monitor", "storage", *BASE},
    "launcher": {"control", "learner", "syncer", "monitor", "storage", *BASE},
    "doctor": {"launcher", "monitor", "network", "storage", *BASE},
    "plugin": {"learner", "plan", "protocol", "method", "common"},
    "integrations": {"plugin", "learner", "plan", "protocol", "method", "common"},
    "testing": {"control", "learner", "storage", "protocol"},
    "cli": {"doctor", "export", "control", "launcher", "learner", "syncer", "monitor", "storage", *BASE},
}
"""Besides, every folder may import `atoll.errors`."""
LAYERS = {
    "storage": ("directory", "migrations", "tape", "models", "logs", "checkpoints"),
    "monitor": ("view", "analysis", "display", "remote"),
    "syncer/machine": (
        "events.py", "constants.py", "context.py", "learners", "findings", "data", "model", "weights", "slots",
        "lifecycle", "intake", "recovery", "syncer.py", "signs.py", "roles.py",
    ),
}  # fmt: skip
"""The groups inside the largest folders. Each may import only those before it."""
PURE = {
    "__future__", "abc", "bisect", "collections", "dataclasses", "enum", "functools", "hashlib", "heapq", "itertools",
    "json", "math", "msgspec", "numpy", "operator", "re", "statistics", "types", "typing", "zlib",
}  # fmt: skip
IMPURE_CALLS = {"open", "print", "input", "exec", "eval", "__import__"}
IMPURE_HELPERS = {"errors.py"}
"""Imported by all; `check_assertions` in it looks at the interpreter."""


def modules() -> list[Path]:
    return sorted(SOURCE.rglob("*.py"))


@cache
def imports(path: Path) -> frozenset[str]:
    """Modules, and `module.name` for what is taken from them."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            names |= {node.module or "", *(f"{node.module}.{alias.name}" for alias in node.names)}
    return frozenset(names)


def file_of(module: str) -> Path | None:
    """None where it is no module of ours."""
    root = ROOT if module.partition(".")[0] == "simulator" else SOURCE.parent
    path = root.joinpath(*module.split("."))
    return next((each for each in (path.with_suffix(".py"), path / "__init__.py") if each.is_file()), None)


def test_imports_follow_the_table() -> None:
    assert {path.name for path in SOURCE.iterdir() if (path / "__init__.py").exists()} == ALLOWED.keys()
    for path in modules():
        folder, *inside = path.relative_to(SOURCE).parts
        allowed = (
            {f"atoll.{each}" for each in ALLOWED.get(folder, ALLOWED) | {folder, "errors"}} if inside else {"atoll"}
        )
        allowed |= {"atoll.jax"} if folder in ("plugin", "integrations") else set()  # they use the public API
        for name in imports(path):
            assert name.split(".")[0] not in ("tests", "benchmarks", "simulator"), f"{path} imports {name}"
            ours = name.startswith("atoll.") and file_of(name) is not None
            assert not ours or any(f"{name}.".startswith(f"{each}.") for each in allowed), f"{path} imports {name}"


@pytest.mark.parametrize("folder", LAYERS)
def test_imports_between_groups_run_one_way(folder: str) -> None:
    root = SOURCE / folder
    paths = set(root.rglob("*.py")) - {root / "__init__.py"}
    layer = {path: LAYERS[folder].index(path.relative_to(root).parts[0]) for path in paths}
    for path in paths:
        for name in imports(path):
            assert layer.get(file_of(name), 0) <= layer[path], f"{path} imports {name}"


def test_state_machines_are_pure() -> None:
    """Neither they nor their imports touch a clock, a file, a socket, a thread or a tensor; only sketches."""
    reached = set[Path]()
    left = sorted(SOURCE.glob("*/machine/**/*.py"))
    assert len(left) > 30
    while left:
        path = left.pop()
        if path in reached or path.name in IMPURE_HELPERS:
            continue
        reached.add(path)
        for name in imports(path):
            found = file_of(name)
            if found is not None:
                left.append(found)
            elif not name.startswith("atoll"):
                assert name.split(".")[0] in PURE, f"{path} imports {name}"
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                assert node.func.id not in IMPURE_CALLS, f"{path}:{node.lineno} calls {node.func.id}"


def test_numbers_of_concepts() -> None:
    """Users and readers must learn each of these. Before you raise a number, look for one that can go."""
    commands = [importlib.import_module(f"atoll.cli.{name}").main for name in COMMANDS]
    commands += [command for group in commands for command in getattr(group, "commands", {}).values()]
    options = {name for command in commands for option in command.params for name in option.opts if name[:2] == "--"}
    numbers = {
        "commands": len(COMMANDS),
        "options": len(options),
        "settings": len(fields(RunConfig)),
        "tape lines": len(get_args(Record)),
    }
    assert numbers == {"commands": 19, "options": 69, "settings": 39, "tape lines": 35}


def test_readers_of_data__see_only_the_narrow_interface() -> None:
    readers = [SOURCE / "learner/data" / f"{name}.py" for name in ("sampler", "streams", "file_stream", "file_reader")]
    for path in [*readers, *(SOURCE / "learner/pytorch/data").glob("*.py")]:
        assert not imports(path) & {"atoll.learner.data.rank_data", "atoll.learner.data.site_data"}, path


def test_a_store_that_fails__is_not_taken_for_a_missing_file() -> None:
    """These methods of pathlib return False after any error. Use `has_file`, `has_folder` or `is_present`."""
    outside_the_store = {"memory_budget.py": 1, "preflight.py": 1, "step_log.py": 3, "initial_model.py": 2}
    outside_the_store["open_run.py"] = 2
    lenient = {"exists", "is_file", "is_dir", "isfile", "isdir"}
    for folder in ("storage", "syncer", "control"):
        for path in (SOURCE / folder).rglob("*.py"):
            names = [node.attr for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Attribute)]
            assert sum(name in lenient for name in names) == outside_the_store.get(path.name, 0), path


def test_no_bytecode_is_inspected() -> None:
    for path in modules():
        assert not {"dis", "opcode"} & set(imports(path)), path
        text = path.read_text()
        assert not [name for name in ("co_code", "co_names", "co_consts", "f_lasti") if name in text], path


def test_nothing_is_unpickled() -> None:
    banned = {"pickle", "cPickle", "dill", "cloudpickle", "shelve", "marshal"}
    for path in modules():
        assert not {n.split(".")[0] for n in imports(path)} & banned, path
        text = path.read_text()
        assert "torch.load(" not in text, path
        assert "_object_list(" not in text, path


@pytest.mark.parametrize(("package", "folder"), [("torch", "pytorch"), ("jax", "jax")])
def test_a_framework_stays_in_its_folder(package: str, folder: str) -> None:
    gates = {"__init__.py", "jax.py", "export/pretrained.py"}  # these import it only on demand
    adapters = (f"learner/{folder}/", "plugin/", "integrations/", "testing/")
    for path in modules():
        file = path.relative_to(SOURCE).as_posix()
        uses = [name for name in imports(path) if package in name.split(".") or f"learner.{folder}" in name]
        assert not uses or file.startswith(adapters) or file in gates, f"{file} imports {uses}"


def test_the_public_interface__imports_no_framework() -> None:
    code = "import sys, atoll.plugin, atoll.testing.witness; print({'torch', 'jax', 'pytest'} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"


@pytest.mark.parametrize("program", ["torchtitan", "megatron", "maxtext"])
def test_no_other_module__imports_or_lists_a_program(program: str) -> None:
    """Comments and docstrings may name it as an example."""
    allowed = {"learner/pytorch/checks/arguments.py"}  # It refuses a Megatron model that comes without its integration.
    for path in modules():
        file = path.relative_to(SOURCE).as_posix()
        if file.startswith(f"integrations/{program}/") or file in allowed:
            continue
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        constants = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        assert not [text for text in (*constants, *imports(path)) if program in text.lower()], file


def test_each_program__has_a_folder__and_imports_no_other() -> None:
    root = SOURCE / "integrations"
    assert [path.name for path in root.glob("*.py")] == ["__init__.py"]
    for path in root.glob("*/**/*.py"):
        own = f"atoll.integrations.{path.relative_to(root).parts[0]}"
        assert all(name.startswith(own) for name in imports(path) if name.startswith("atoll.integrations")), path


def test_the_example_of_an_integration__imports_only_public_names() -> None:
    public = {"atoll.plugin", *(f"atoll.plugin.{name}" for name in atoll.plugin.__all__)}
    names = set().union(*map(imports, (ROOT / "examples/olmo_core/atoll_olmo_core").glob("*.py")))
    assert "atoll.plugin.TorchJob" in names
    assert {name for name in names if name.partition(".")[0] == "atoll"} <= public


def test_no_import_cycles__not_even_for_annotations() -> None:
    paths = [*modules(), *(ROOT / "simulator").glob("*.py")]
    graph = {path: set(filter(None, map(file_of, imports(path)))) for path in paths if path.name != "__init__.py"}
    graphlib.TopologicalSorter(graph).prepare()


@pytest.mark.parametrize("folder", ["tests", "benchmarks"])
def test_shared_test_code__is_in_the_support_package(folder: str) -> None:
    allowed = ("tests.support", "tests.scripts", "tests.simulation", "tests.groups")
    for path in (ROOT / folder).rglob("*.py"):
        for name in imports(path):
            if name.startswith("tests."):
                assert name.startswith(allowed), f"{path} imports {name}"
                assert ".test_" not in name, f"{path} imports the test file {name}"


def test_no_orphan_modules() -> None:
    """Every module is imported by another, is a package, or is started by name."""
    known = {"atoll.learner.jax.doctor", "atoll.learner.pytorch.doctor"}
    known |= {"atoll.__main__", "atoll.cli.main", *(f"atoll.cli.{name}" for name in COMMANDS)}
    known |= set(re.findall(r'"(atoll\.[\w.]+):', (ROOT / "pyproject.toml").read_text()))  # entry points
    for path in (path for folder in ("src", "tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")):
        known |= imports(path)
        known |= {word.strip("\"'(),:") for word in path.read_text().split() if "atoll." in word}
    for path in modules():
        name = ".".join(path.relative_to(SOURCE.parent).with_suffix("").parts)
        assert path.name == "__init__.py" or name in known, f"nothing imports {name}"


NAMES = ("empty", "zeros", "ones", "full", "tensor", "as_tensor", "asarray", "arange", "scalar_tensor", "linspace")
CONSTRUCTORS = {f"torch.{name}" for name in NAMES}
IN_A_USERS_PROCESS = ("tensors", "learner", "protocol", "storage", "launcher")


@pytest.mark.parametrize("folder", IN_A_USERS_PROCESS)
def test_no_tensor_of_ours_takes_the_scripts_default_device_or_dtype(folder: str) -> None:
    for path in (path for path in modules() if f"/atoll/{folder}/" in path.as_posix()):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in CONSTRUCTORS:
                told = {keyword.arg for keyword in node.keywords}
                assert {"device", "dtype"} <= told, f"{path.name}:{node.lineno}: {ast.unparse(node)}"
