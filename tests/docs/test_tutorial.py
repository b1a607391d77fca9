"""The tutorial's changes lead to its whole script, and that script trains."""

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

PAGE = (ROOT / "docs/guide/tutorial.md").read_text()
TASK, PLAIN, WHOLE = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
DIFFS = re.findall(r"```diff\n(.*?)```", PAGE, re.DOTALL)


def changed(script, diff):
    for hunk in diff.rstrip("\n").split("\n\n"):
        lines = hunk.splitlines()
        before = "".join(f"{line[1:]}\n" for line in lines if not line.startswith("+"))
        after = "".join(f"{line[1:]}\n" for line in lines if not line.startswith("-"))
        assert script.count(before) == 1, before
        script = script.replace(before, after)
    return script


def test_the_changes__lead_from_the_plain_loop_to_the_whole_script():
    script = PLAIN
    for diff in DIFFS:
        script = changed(script, diff)
    assert script == WHOLE


@pytest.mark.slow
def test_the_whole_script__trains_on_two_sites__and_the_task_evaluates_its_model(start_atoll, tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "train.py").write_text(WHOLE)
    run = start_atoll("run", "--run", "run", "--listen", "127.0.0.1:0", "--learners", "2", "train.py")
    output = run.communicate()[0]
    assert run.returncode == 0, output
    loss = subprocess.check_output([sys.executable, "task.py", "run/model/model.safetensors"], cwd=tmp_path)
    assert float(loss) < 2
