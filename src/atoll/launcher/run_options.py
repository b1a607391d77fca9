"""The options of `atoll run`, and the command that follows them."""

import os
import re
import shlex
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from atoll.common.files.bucket import Location
from atoll.common.options import advanced, argument, option
from atoll.common.script_state import ATTACH, DATA_WEIGHT, DIVIDE_BY, GPU_BUFFER_LIMIT, NO_VERIFY_DATA, PRIVATE_DATA
from atoll.common.units import interval_s
from atoll.errors import ConfigError
from atoll.launcher.environment import gpus_of
from atoll.launcher.idle.lender import IdleOptions
from atoll.learner.data.division import check_division
from atoll.learner.data.usage import data_choice_of
from atoll.learner.options import JoinOptions
from atoll.learner.process.signals import PAUSE_TIMEOUT_S, SHUTDOWN_TIMEOUT, SHUTDOWN_TIMEOUT_S
from atoll.monitor.display.console import OutputOptions
from atoll.protocol.config import LEARNERS_MAX, SHARDS_MAX, check_between
from atoll.syncer.service.run_options import RunOptions

PYTHON = re.compile(r"python[0-9.]*")


@dataclass(frozen=True, kw_only=True)
class Run(RunOptions, IdleOptions, OutputOptions):
    """Run a training command as one or more learners, and print how other machines can join.

    A program that has an integration needs no change (docs/reference/support.md lists them). Any other script must
    call atoll.join (see the README). Give the command last, with its own options:

    \b
        atoll run --run runs/first -- torchrun ...   # the first of two sites
        ATOLL_JOIN=atoll1:... atoll run -- torchrun ...                    # the second
        atoll run --run runs/local --learners 2 train.py --lr 3e-4         # both on this machine

    Ctrl-C saves the model and ends this machine's processes; the same command with --run DIR continues. Other sites
    train on, unless you use `atoll pause`. Exit status 0 means that the run is over, or that this job has ended as
    planned. If ATOLL_JOIN is set, the learners join that run instead of starting one.
    """

    script: tuple[str, ...] = argument("A Python script or any other command, with its own options.", ())
    learners: int | None = option(
        "Number of learners on this machine. Each runs the whole command. With --when-idle, the default is one per GPU."
    )
    run: Location | None = option(
        "Directory or bucket URL (s3://BUCKET/PATH) of the run. If it holds a run already, that run continues. "
        "Default: runs/<time>-<script>, unless the same command has an unfinished run in runs/."
    )
    eval: str | None = option(
        'Also start `atoll eval` with this command, such as "python evaluate.py". It sees only GPUs that no learner '
        'has; to choose one, begin it with "env CUDA_VISIBLE_DEVICES=0".'
    )
    track: str | None = option("Log the metrics of the run to wandb or tensorboard, as `atoll track` does.")
    private_data: bool = option(
        "Train on each site's own data, and weight sites equally. Pass this on every site.", False
    )
    data_weight: float | None = advanced(
        "With --private-data: weight of each learner here, relative to the others, such as its number of samples. Give "
        "it on all sites or on none."
    )
    divide_by: str | None = advanced(
        "How the sites divide a stream that Atoll does not know: batches, rows or seed. Pass this on every site. "
        "Default: batches."
    )
    no_verify_data: bool = advanced("Do not compare this site's data with the run's, like verify=False.", False)
    stage: int = advanced(
        "If the command trains several times: which call of train() or fit() joins the run. Each learner runs the "
        "earlier ones by itself.",
        1,
    )
    no_attach: bool = advanced(
        "Do not attach to Trainers. The script must call atoll.join or use AtollCallback.", False
    )
    gpu_buffer_limit: str | None = advanced(
        "GPU memory for Atoll's copies on each GPU, such as 1GiB. Default: at most a tenth of what training leaves."
    )
    shutdown_timeout: float | None = advanced(
        "Time that learners have to upload their work and exit, such as 90 or 2m: your scheduler's notice. "
        "Default: as much as their steps and links need, but 8 seconds with --when-idle.",
        is_duration=True,
    )

    @property
    def shutdown_timeout_s(self) -> float:
        """Time that learners have after SIGTERM, unless they have measured that they need more."""
        return SHUTDOWN_TIMEOUT_S if self.shutdown_timeout is None else self.shutdown_timeout

    @property
    def pause_timeout_s(self) -> float:
        """Time that learners have after Ctrl-C, unless they have measured that they need more."""
        if self.shutdown_timeout is None and not self.when_idle:
            return PAUSE_TIMEOUT_S
        return self.shutdown_timeout_s

    def learner_count(self) -> int:
        if self.learners is not None:
            return self.learners
        return max(1, len(gpus_of(os.environ).names)) if self.when_idle else 1

    def check_values(self) -> None:
        """Raise ConfigError if a number is out of range, or two options contradict each other."""
        check_between("learners", self.learner_count(), 1, LEARNERS_MAX)
        if self.expected_learners is not None:
            check_between("expected_learners", self.expected_learners, 1, LEARNERS_MAX)
        if self.shards is not None:
            check_between("shards", self.shards, 1, SHARDS_MAX)
        self.length()
        self.script_variables()
        if not 0 <= self.shutdown_timeout_s <= 3600:
            raise ConfigError(f"shutdown_timeout={self.shutdown_timeout} must be between 0 and 3600 seconds")
        interval_s("hang_timeout", self.hang_timeout)

    def script_variables(self) -> dict[str, str]:
        """Return the environment variables that bring options to the scripts. Raises ConfigError."""
        if self.data_weight is not None and not self.private_data:
            raise ConfigError(f"data_weight={self.data_weight:g} is for private data; add --private-data, or omit it")
        check_between("stage", self.stage, 1, 1000)
        weight = data_choice_of(not self.private_data, self.data_weight).weight
        check_division("divide_by", self.divide_by)
        JoinOptions(gpu_buffer_limit=self.gpu_buffer_limit or "auto").check()
        variables = {
            GPU_BUFFER_LIMIT: self.gpu_buffer_limit or "",
            ATTACH: "" if self.no_attach else str(self.stage),
            PRIVATE_DATA: "1" if self.private_data else "",
            DATA_WEIGHT: str(weight or ""),
            DIVIDE_BY: self.divide_by or "",
            NO_VERIFY_DATA: "1" if self.no_verify_data else "",
        }
        if self.shutdown_timeout is not None:
            variables[SHUTDOWN_TIMEOUT] = f"{self.shutdown_timeout:g}"
        return variables


def evaluation_command(text: str | None) -> list[str] | None:
    """Split the command of `--eval` as a shell does. Raises ConfigError if it cannot be started."""
    try:
        words = shlex.split(text or "")
    except ValueError as error:
        raise ConfigError(f"eval={text!r} cannot be read as a command ({error})") from None
    return runnable(words) if words else None


def runnable(command: list[str]) -> list[str]:
    """Return the command, with this Python in front of a script. Raises ConfigError if it cannot be started."""
    program = command[0]
    is_python = len(command) > 1 and PYTHON.fullmatch(Path(program).name) is not None
    script = command[1] if is_python else program
    if script.endswith(".py") and not script.startswith("-") and not Path(script).is_file():
        raise ConfigError(f"script {script!r} does not exist; give the path of a Python script")
    if program.endswith(".py"):
        return [sys.executable, *command]
    if shutil.which(program) is None:
        raise ConfigError(f"command {program!r} was not found; give a Python script, or a command behind --")
    return command
