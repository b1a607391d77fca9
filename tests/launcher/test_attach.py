"""The hook that `atoll run` gives its learners, and what the console says about commands that do not join."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from atoll.cli.main import main
from atoll.common import script_events, script_state
from atoll.launcher.children.child import Child
from atoll.launcher.environment import hooked_path
from atoll.launcher.hook import sitecustomize
from tests.support.paths import SCRIPTS

RUN = ("run", "--run", "run", "--set", "interval=8", "--set", "fragments=2", "--listen", "127.0.0.1:0")
LOOP = """
import time, torch
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters())
{before}
while True:
    model(torch.rand(2))
    optimizer.step()
    time.sleep(0.01)
    {after}
"""


def python(code: str, folder: Path, *, hooked: bool = True, **environ: str) -> subprocess.CompletedProcess[str]:
    environ |= {"PYTHONPATH": hooked_path(environ) if hooked else environ.get("PYTHONPATH", "")}
    environ = {"ATOLL_ATTACH": "1", "ATOLL_EVENTS_FILE": str(folder / "l1.events")} | environ
    return subprocess.run([sys.executable, "-c", code], env=environ, cwd=folder, capture_output=True, text=True)


def line_with(process: subprocess.Popen[str], words: str) -> str:
    return next((line for line in process.stdout if words in line), f"the output ended without {words!r}")


def test_the_hook__uses_the_launchers_variables() -> None:
    assert (sitecustomize.ATTACH, sitecustomize.EVENTS_FILE) == (script_state.ATTACH, script_events.EVENTS_FILE)


def test_the_hook__imports_nothing__and_leaves_the_path_alone(tmp_path: Path) -> None:
    code = "import sys; print(sorted(set(sys.modules) - {'sitecustomize'}), sys.path)"
    assert python(code, tmp_path).stdout == python(code, tmp_path, hooked=False).stdout != ""


@pytest.mark.parametrize("own", ["VALUE = 7", "import missing_module", "1 / 0"])
def test_the_users_sitecustomize__runs_as_without_the_hook(own: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"print('ran')\n{own}")
    code = "import sys; print(getattr(sys.modules.get('sitecustomize'), 'VALUE', None))"
    hooked, plain = (python(code, tmp_path, hooked=each, PYTHONPATH=str(tmp_path)) for each in (True, False))
    assert (hooked.stdout, hooked.stderr) == (plain.stdout, plain.stderr)
    assert hooked.stdout.startswith("ran\n")


def test_a_library_is_patched_when_it_is_imported__and_keeps_its_loader(tmp_path: Path) -> None:
    (package := tmp_path / "keras/src/optimizers").mkdir(parents=True)
    (package / "base_optimizer.py").write_text("class BaseOptimizer:\n    def __init__(self, rate): pass")
    code = "import keras.src.optimizers.base_optimizer as m; m.BaseOptimizer(rate=1); print(type(m.__loader__))"
    assert "SourceFileLoader" in python(code, tmp_path).stdout
    assert script_events.EventReader(tmp_path / "l1.events").read().advice.startswith("Keras is not supported")


def test_an_environment_without_atoll__may_import_a_program__but_not_train(tmp_path: Path) -> None:
    (tmp_path / "transformers").mkdir()
    (tmp_path / "transformers/__init__.py").touch()
    (tmp_path / "transformers/trainer.py").touch()
    (tmp_path / "optax.py").write_text("def apply_updates(): pass")
    code = "import sys; sys.modules['atoll'] = None; import transformers.trainer, optax; print('imported')"
    done = python(f"{code}; optax.apply_updates()", tmp_path)
    assert done.stdout == "imported\n"
    assert done.stderr.startswith(f"atoll: Atoll is not installed for {sys.executable}")


def install(folder: Path, name: str, entries: str, code: str) -> None:
    """Install a package of one module, with these lines as its integrations."""
    (metadata := folder / f"{name}-1.0.dist-info").mkdir()
    others = "[console_scripts]\ntool = tool:main\n"
    (metadata / "entry_points.txt").write_text(f"{others}[atoll.integrations]\n{entries}\n\n[more]\njson = x:y\n")
    (folder / f"{name}.py").write_text(code)


@pytest.fixture
def tools(tmp_path: Path) -> Callable[..., subprocess.CompletedProcess[str]]:
    """tools(CODE): run Python with the programs `tool` and `other`. The latter has an integration that works."""
    for name in ("tool", "other"):
        (tmp_path / f"{name}.py").touch()
    install(tmp_path, "good", "other = good:attach", "def attach(module): print('attached to', module.__name__)")
    return partial(python, folder=tmp_path, PYTHONPATH=str(tmp_path))


def test_an_integration__is_loaded_only_with_its_program__and_not_with_no_attach(tools) -> None:
    assert tools("import other, other").stdout == "attached to other\n"
    assert tools("import sys, json, tool; print('good' in sys.modules)").stdout == "False\n"
    assert tools("import other; print('alone')", ATOLL_ATTACH="").stdout == "alone\n"


@pytest.mark.parametrize(
    ("target", "code", "reason"),
    [
        ("broken:attach", "def attach(:", "SyntaxError"),
        ("broken:attach", "import missing", "broken.py:1 (ModuleNotFoundError: No module named 'missing')"),
        ("broken:attach", "def attach(_):\n    raise KeyError('a\\nb')", "broken.py:2 (KeyError"),
        ("broken:attach", "def attach(): pass", "failed (TypeError: attach() takes 0 positional"),
        ("broken:attach", "raise SystemExit('needs CUDA')", "broken.py:1 (SystemExit: needs CUDA)"),
        ("broken:attach", "def attach(_):\n    raise SystemExit(0)", "broken.py:2 (SystemExit: 0)"),
        ("broken:typo", "", "failed (AttributeError: module 'broken' has no attribute 'typo')"),
        ("absent:attach", "", "failed (ModuleNotFoundError: No module named 'absent')"),
        ("no/name", "", "failed (ValueError"),
    ],
)
def test_a_broken_integration__gets_one_line__and_spares_other_programs(target, code, reason, tools, tmp_path) -> None:
    install(tmp_path, "broken", f"tool = {target}", code)
    done = tools("import other\ntry:\n    import tool\nexcept Exception:\n    print('swallowed')")
    [line] = done.stderr.splitlines()
    assert (done.stdout, done.returncode) == ("attached to other\n", 1)
    assert line.startswith(f"atoll: the integration {target} for tool failed")
    assert reason in line


@pytest.mark.parametrize(("code", "status", "stderr"), [(143, 143, ""), ("atoll: too old", 1, "atoll: too old\n")])
def test_a_preemption_or_refusal__is_not_blamed_on_the_integration(code, status, stderr, tools, tmp_path) -> None:
    install(tmp_path, "sound", "tool = sound:attach", f"raise SystemExit({code!r})")
    done = tools("import tool")
    assert (done.returncode, done.stderr) == (status, stderr)


def test_an_integration__may_have_extras__use_its_modules_full_name__and_hide_an_older_copy(tools, tmp_path) -> None:
    for folder in ("package", "older"):
        (tmp_path / folder).mkdir()
    (tmp_path / "package/train.py").write_text("NAME = 'train'")
    install(
        tmp_path,
        "lab",
        "package.train = lab : attach [gpu]",
        "import package.train\nattach = print\npackage.train.NAME",
    )
    install(tmp_path / "older", "lab", "package.train = lab:old_attach", "")
    done = tools("import package.train", PYTHONPATH=f"{tmp_path}:{tmp_path / 'older'}")
    assert (done.stdout.startswith("<module 'package.train'"), done.stderr) == (True, "")


@pytest.mark.parametrize(("steps", "advice"), [(32, None), (33, "its integration must call job.join before it trains")])
def test_a_job__may_make_a_few_steps_before_it_joins(steps: int, advice: str | None, tmp_path: Path) -> None:
    (tmp_path / "optax.py").write_text("def apply_updates(): pass")
    code = "import optax; from atoll.plugin.job import Job; Job.has_begun = True\n"
    assert python(f"{code}for _ in range({steps}): optax.apply_updates()", tmp_path).returncode == 0
    assert script_events.EventReader(tmp_path / "l1.events").read().advice == advice


def test_damaged_metadata__spares_other_programs(tools, tmp_path: Path) -> None:
    install(tmp_path, "broken", "no sign\n= x", "")
    (tmp_path / "binary.egg-info").mkdir()
    (tmp_path / "binary.egg-info/entry_points.txt").write_bytes(b"[atoll.integrations]\n\xff\0=\xfe")
    (tmp_path / "file.egg-info").touch()
    done = tools("import other")
    assert (done.stdout, done.stderr) == ("attached to other\n", "")


def test_an_integration__replaces_ours__but_not_another_packages(tools, tmp_path: Path) -> None:
    (tmp_path / "torchtitan.py").touch()
    install(tmp_path, "fork", "torchtitan = good:attach\nother = fork:attach", "")
    done = tools("import torchtitan, other")
    assert done.stdout == "attached to torchtitan\n"
    assert "fork:attach and good:attach all attach to other" in done.stderr


def test_a_broken_integration__ends_the_command_without_a_restart(start_atoll, tools, tmp_path: Path) -> None:
    install(tmp_path, "broken", "tool = broken:attach", "import missing")
    (tmp_path / "train.py").write_text("import tool")
    process = start_atoll(*RUN, "train.py", PYTHONPATH=os.pathsep.join([*filter(None, sys.path), str(tmp_path)]))
    output = process.communicate(timeout=120)[0]
    assert "the integration broken:attach for tool failed" in output.splitlines()[-1]
    assert "restarting" not in output
    assert process.returncode == 1


@pytest.mark.parametrize(
    ("words", "error"),
    [(["--data-weight", "2"], "add --private-data"), (["--private-data", "--data-weight", "0"], "must be")],
)
def test_a_wrong_data_weight__is_refused_at_once(words: list[str], error: str, capsys) -> None:
    assert main(["run", *words, "true"]) == 2
    assert error in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "advice"),
    [
        (LOOP.format(before="", after=""), r"atoll.join\(.*learner.step\(.* at \S*train.py:8 "),
        ("import optax, time\noptax.apply_updates(1.0, 1.0)\ntime.sleep(99)", r"atoll.jax.join\("),
        ("import tool", r"cannot attach to the training loop in \S*site-packages/tool.py"),
    ],
    ids=["loop", "JAX", "tool"],
)
def test_a_command_that_trains_by_itself__is_reported_while_it_runs(script, advice, start_atoll, tmp_path) -> None:
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/tool.py").write_text(LOOP.format(before="", after=""))
    process = start_atoll(*RUN, "train.py", PYTHONPATH=os.pathsep.join([*filter(None, sys.path), "site-packages"]))
    assert re.search(f"l1 is training but has not joined.*{advice}", line_with(process, "l1 is training"))


def test_the_error_of_a_tools_child__is_not_hidden_by_the_tools_own(tmp_path: Path) -> None:
    (log := tmp_path / "log").write_text(
        "atoll.errors.ConfigError: other data\nsubprocess.CalledProcessError: failed\n"
    )
    assert Child(name="l1", command=[], log=log, environ={}).last_error() == "atoll.errors.ConfigError: other data"


@pytest.mark.slow
def test_a_wrapper_that_replaces_the_path__is_named(start_atoll) -> None:
    process = start_atoll(*RUN, "--", "sh", "-c", f"PYTHONPATH=. {sys.executable} -c 'import time; time.sleep(99)'")
    assert "replaces PYTHONPATH" in line_with(process, "without joining")


@pytest.mark.slow
def test_no_attach__leaves_a_trainer_alone(start_atoll) -> None:
    process = start_atoll(*RUN, "--no-attach", str(SCRIPTS / "unchanged.py"), "trainer")
    assert "omit --no-attach" in process.communicate(timeout=120)[0].splitlines()[-1]
    assert process.returncode == 2


@pytest.mark.slow
def test_steps_without_tokens__are_reported__and_end_the_script(start_atoll, tmp_path) -> None:
    before = "import atoll; learner = atoll.join(model, optimizer, steps=10**6)"
    (tmp_path / "train.py").write_text(LOOP.format(before=before, after="learner.step(0)"))
    output, _ = start_atoll(*RUN, "train.py").communicate(timeout=180)
    assert "l1 adds nothing" in output
    assert "had tokens=0, so it left the run" in output


@pytest.mark.slow
def test_wasted_work__reaches_both_consoles_and_the_status(start_atoll, tmp_path, capsys) -> None:
    after = "learner.step(1)"
    problem = "cannot reset the state"
    before = "import atoll; learner = atoll.join(model, optimizer, steps=10**6)\n"
    before += f"from atoll.learner.notes import note_waste; note_waste({problem!r})"
    (tmp_path / "train.py").write_text(LOOP.format(before=before, after=after))
    center = start_atoll(*RUN, "train.py")
    assert "learner l1 reports: " in line_with(center, problem)
    site = start_atoll("run", "train.py", ATOLL_JOIN=str(tmp_path / "run"), ATOLL_NAME="far")
    assert line_with(site, problem).startswith("far: ")
    assert "learner far reports: " in line_with(center, problem)
    assert main(["status", str(tmp_path / "run")]) == 0
    assert " ".join(capsys.readouterr().out.split()).count(problem) == 2


@pytest.mark.slow
def test_an_optimizer_that_steps_other_tensors__stops_its_learner_for_good(start_atoll, tmp_path: Path) -> None:
    before = "import atoll; learner = atoll.join(model, optimizer, steps=10**6)\n"
    before += "optimizer.param_groups[0]['params'] = [torch.zeros(6)]"
    (tmp_path / "train.py").write_text(LOOP.format(before=before, after="learner.step(1)"))
    out = (process := start_atoll(*RUN, "train.py")).communicate(timeout=120)[0]
    assert re.search("l1 failed .*updates tensors other.* is not restarted", out), out
    assert (process.returncode, "restarting" in out) == (1, False)


@pytest.mark.slow
@pytest.mark.parametrize("given", ["all", "parameters"])
def test_nnx_with_batch_norm__has_a_good_file__or_says_what_it_lacks(given: str, start_atoll, start_python) -> None:
    script = (str(SCRIPTS / "batch_norm_nnx.py"), given)
    out = start_atoll(*RUN[:3], "--listen", "127.0.0.1:0", "--learners", "2", *script).communicate(timeout=200)[0]
    accuracy = float(start_python(*script, "run/model/model.safetensors").communicate(timeout=60)[0].split()[-1])
    assert "restarting" not in out
    assert out.count("statistics stay with each learner") == (0 if given == "all" else 2), "at join, and at the end"
    assert (accuracy > 0.9) == (given == "all")
