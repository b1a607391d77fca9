"""Scripts that start slowly, fail, hang or cannot work, and what `atoll run` then says and returns."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from atoll.launcher.children import keeper
from atoll.testing.waiting import wait_for
from tests.support.launched_runs import FAST, SCRIPT

pytestmark = pytest.mark.slow
RUN = ("--run", "run", "--listen", "127.0.0.1:0", "--steps", "48", *FAST)
TRAIN = f"import sys; sys.path.append({str(SCRIPT.parent)!r})\n{SCRIPT.read_text()}"


@pytest.fixture
def run(start_atoll, tmp_path: Path):
    """run(CODE, OPTIONS, VARIABLE=...): return the exit status and the output of `atoll run` with this script."""

    def start(code: str, *options: str, **environ: str) -> tuple[int, str]:
        (tmp_path / "script.py").write_text(f"import os, time\n{code}")
        own = () if "ATOLL_JOIN" in environ else RUN
        process = start_atoll("run", *own, *options, "script.py", "--step-s", "0.05", **environ)
        out = process.communicate(timeout=300)[0]
        return process.returncode, out

    return start


def test_a_step_without_a_merge__is_no_reason_to_go_on(run) -> None:
    code, out = run(TRAIN.replace("steps += 1", "steps += 1; assert steps < 2, 'the card is full'"))
    assert (code, out.count("restarting")) == (1, 2)
    assert "AssertionError: the card is full" in out.splitlines()[-1]


def test_workers_without_a_main_guard__get_their_remedy_on_the_console(run) -> None:
    code, out = run(
        "import atoll, torch\n"
        "model = torch.nn.Linear(2, 2)\n"
        "learner = atoll.join(model, torch.optim.SGD(model.parameters()))\n"
        "next(learner.batches(torch.utils.data.DataLoader(range(99), num_workers=1)))\n"
    )
    assert code == 1
    assert 'put the script below `if __name__ == "__main__":`' in out


def test_preemptions_and_starts_that_merge__are_repeated_without_limit(run) -> None:
    preempt = (
        "print(file=open('starts', 'a'), flush=True)\nif os.path.getsize('starts') < 5: os.kill(os.getpid(), 15)\n"
    )
    code, out = run(
        preempt + TRAIN.replace("steps += 1", "steps += 1; assert steps < 20 or learner.progress > 0.8"),
        "--steps",
        "96",
    )
    assert code == 0, out
    assert out.count("restarting") > 6


@pytest.mark.parametrize(
    ("end", "said", "remote"),
    [
        ("raise OSError('disk full')", "disk full", False),
        ("raise OSError('disk full')", "disk full", True),
        ("time.sleep(999)", "it hung", True),
    ],
)
def test_a_failure_after_training__is_the_last_line(run, start_atoll, tmp_path, end: str, said: str, remote) -> None:
    if remote:
        start_atoll("syncer", *RUN)
        wait_for((tmp_path / "run/ticket").exists, "the ticket")
    limit = "25s" if said == "it hung" else "2h"  # on a busy machine, imports are silent for a long time too
    code, out = run(TRAIN + end, "--hang-timeout", limit, **{"ATOLL_JOIN": "run"} if remote else {})
    assert (code, said in out.splitlines()[-1], "restarting" in out) == (1, True, False), out
    assert ("no step and no output" in out) == (said == "it hung")
    assert remote or out.endswith("the run's model is run/model/model.safetensors\n")


def test_a_model_that_takes_long_to_copy_and_save__does_not_time_out(run, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys, time\n"
        "def slow(event, args, once=[1]):\n"
        "    if event == 'open' and 'checkpoints' in str(args[0]) and args[2] & os.O_CREAT and once and once.pop():\n"
        "        os.mkdir('was slow'); time.sleep(25)\n"
        "sys.addaudithook(slow)\n"
    )
    path = os.pathsep.join([str(tmp_path), *sys.path])
    code, out = run(TRAIN.replace("join(model, optimizer", "join(model, optimizer, timeout_s=15"), PYTHONPATH=path)
    assert (code, "restarting" in out, (tmp_path / "was slow").exists()) == (0, False, True), out


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ("ACCELERATE_USE_FSDP='true', FSDP_VERSION='1'", "fsdp_version: 2"),
        ("LOCAL_WORLD_SIZE='4'", "(torchrun) to 2"),
        ("CUDA_VISIBLE_DEVICES='0,1,2,3'", "gpu_ids: all"),
    ],
)
def test_settings_of_a_launcher__are_refused_before_the_model_loads(run, settings: str, remedy: str) -> None:
    code, out = run(f"os.environ.update({settings}); import torch", "--learners", "2", CUDA_VISIBLE_DEVICES="0,1,2,3")
    assert (code, remedy in out.splitlines()[-1]) == (1, True), out


def test_without_proc_and_linux_calls__as_on_macos__a_site_joins(run, start_atoll, tmp_path: Path) -> None:
    hide = (
        "import ctypes, os, sys\n"
        "def hidden(call):\n"
        "    return lambda path='.', *a, **k: call('/missing' if str(path) == '/proc' else path, *a, **k)\n"
        "os.listdir, os.path.isdir = hidden(os.listdir), hidden(os.path.isdir)\n"
        "ctypes.CDLL = lambda name, load=ctypes.CDLL: name and load(name)  # The C library lacks Linux's calls.\n"
        "del os.waitid, os.pipe2, os.sched_getaffinity\n"
    )
    (tmp_path / "keeper.py").write_text(hide + Path(keeper.__file__).read_text())
    (tmp_path / "sitecustomize.py").write_text(
        f"import sys\nif 'run' in sys.orig_argv:\n    import psutil; exec({hide!r})\n"
        "    from atoll.launcher.children import keeper; keeper.__file__ = 'keeper.py'"
    )
    start_atoll("syncer", *RUN)
    wait_for((tmp_path / "run/ticket").exists, "the ticket")
    code, out = run(TRAIN, ATOLL_JOIN="run", PYTHONPATH=os.pathsep.join([str(tmp_path), *sys.path]))
    assert (code, out.splitlines()[-1]) == (0, "the run is over"), out


@pytest.mark.parametrize(("name", "status"), [("SIGSEGV", 1), ("SIGKILL", 0)])
def test_a_script_that_dies_and_misses_the_end__fails_the_run__unless_it_was_killed(
    run, name: str, status: int
) -> None:
    stay_away = "import signal\nif os.path.exists('died'): time.sleep(999)\n"
    die = f"steps == 9 and os.environ['ATOLL_NAME'] == 'l2' and (os.mkdir('died'), signal.raise_signal(signal.{name}))"
    code, out = run(stay_away + TRAIN.replace("steps += 1", f"steps += 1; {die}"), "--learners", "2")
    assert (code, name in out.splitlines()[-1]) == (status, bool(status)), out


def test_a_pause_while_the_run_opens__keeps_the_term_until_its_files_are_written(start_atoll, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import os, time\n"
        "from atoll.storage.directory import run_directory, terms\n"
        "def slow(self, *cut, write=run_directory.RunDir.write_layout):\n"
        "    os.kill(os.getpid(), 15); time.sleep(6); write(self, *cut)\n"
        "    print('released:', terms.newest_term(self.path)[0].released)\n"
        "run_directory.RunDir.write_layout = slow\n"
    )
    syncer = start_atoll("syncer", *RUN, PYTHONPATH=os.pathsep.join([str(tmp_path), *sys.path]))
    wait_for((tmp_path / "run/ticket").exists, "the ticket")
    start_atoll("run", str(SCRIPT), ATOLL_JOIN="run")
    out = syncer.communicate(timeout=120)[0]
    assert (syncer.returncode, "released: False" in out) == (143, True), out
