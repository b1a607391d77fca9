"""The commands of a run on this machine: syncer, learners and evaluation."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields

from atoll.common.files.bucket import Location, local_folder
from atoll.common.options import dashed, is_setting
from atoll.common.python_process import atoll_command
from atoll.common.script_events import EVENTS_FILE, events_file_of
from atoll.common.script_state import ATTACH
from atoll.launcher.children.child import Backoff, Child
from atoll.launcher.environment import hooked_path, learner_environment, spare_gpus, with_own_output
from atoll.launcher.scripts.script import Script
from atoll.storage.directory.process_registry import SYNCER, TRACKER
from atoll.syncer.service.preflight import free_port
from atoll.syncer.service.run_options import RunOptions

SYNCER_GRACE_S = 10.0
TORCHRUN_TIMEOUT = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
TORCHRUN_TIMEOUT_S = 3600
"""Slurm signals torchrun directly. It must not kill its ranks before the launcher does, whatever limit they measure.

An elastic torchrun also waits this long when its nodes change, so the user's own value wins.
"""
TRACKER_STEADY_S = 600.0
"""A tracker that fails within this time is not restarted."""


def endless_backoff(first_delay_s: float = 0.5) -> Backoff:
    """Return the delays of a command that is restarted as often as it dies."""
    return Backoff(failures_max=None, first_delay_s=first_delay_s, delay_max_s=10.0)


@dataclass(frozen=True, kw_only=True)
class Processes:
    """Creates the processes of one run, without starting them."""

    run_dir: Location
    environ: Mapping[str, str]
    """The environment that they inherit."""

    def _child(self, name: str, command: Sequence[str], *, first_delay_s: float = 0.5) -> Child:
        """Return a command that is restarted as often as it dies."""
        backoff = endless_backoff(first_delay_s)
        log = local_folder(self.run_dir) / "logs" / f"{name}.log"
        environ = {**self.environ, EVENTS_FILE: str(events_file_of(log))}
        return Child(name=name, command=command, log=log, environ=environ, grace_s=SYNCER_GRACE_S, backoff=backoff)

    def syncer(self, options: RunOptions) -> Child:
        """Return the syncer, which continues an existing run."""
        words = ("--run", str(self.run_dir), "--quiet", *syncer_arguments(options))
        return self._child(SYNCER, atoll_command("syncer", *words), first_delay_s=0.05)

    def evaluation(self, command: Sequence[str], learners: int) -> Child:
        """Return the process that runs the user's evaluation, away from the GPUs of this many learners."""
        child = self._child("eval", atoll_command("eval", str(self.run_dir), "--keep-going", "--", *command))
        child.environ = {**child.environ, **spare_gpus(self.environ, learners)}
        return child

    def tracker(self, to: str) -> Child:
        """Return `atoll track`, which is given up if it fails soon after its start."""
        child = self._child(TRACKER, atoll_command("track", str(self.run_dir), "--to", to))
        child.backoff = Backoff(steady_s=TRACKER_STEADY_S, failures_max=1)
        return child

    def scripts(
        self,
        command: Sequence[str],
        names: Sequence[str],
        shutdown_timeout_s: float,
        variables: Mapping[str, str] | None = None,
        hang_timeout_s: float = math.inf,
    ) -> list[Script]:
        """Return one script for each learner.

        Args:
            command: The training command.
            names: The learners' names.
            shutdown_timeout_s: Least time that a script has to upload its work after SIGTERM.
            variables: Further environment variables for all scripts.
            hang_timeout_s: Time without progress after which a script is killed.
        """
        scripts = []
        for index, name in enumerate(names):
            log = local_folder(self.run_dir) / "logs" / f"{name}.log"
            environ = learner_environment(self.environ, index, len(names)) | {
                "ATOLL_NAME": name,
                TORCHRUN_TIMEOUT: self.environ.get(TORCHRUN_TIMEOUT, str(TORCHRUN_TIMEOUT_S)),
                EVENTS_FILE: str(events_file_of(log)),
                "PYTHONPATH": hooked_path(self.environ),
            }
            environ.update(variables or {})
            if len(names) > 1:  # The learners would all take the same port, whether torchrun or the script opens it.
                environ |= dict.fromkeys(("PET_MASTER_PORT", "MASTER_PORT"), str(free_port("127.0.0.1")))
            words = with_own_output(command, name) if environ.get(ATTACH) else command
            child = Child(name=name, command=words, log=log, environ=environ, grace_s=shutdown_timeout_s)
            scripts.append(Script(child=child, hang_timeout_s=hang_timeout_s))
        return scripts


def syncer_arguments(options: RunOptions, kind: type[RunOptions] = RunOptions) -> Iterator[str]:
    """Yield the words for `atoll syncer` that repeat the options which `kind` declares."""
    for field in fields(kind):
        value = getattr(options, field.name)
        if value == field.default:
            continue
        name = dashed(field.name)
        if is_setting(field):
            choices = field.metadata["choices"]
            word = choices[value] if choices and isinstance(value, int) else value
            yield from ("--set", f"{name}={word}")
        elif value is True:
            yield f"--{name}"
        else:
            yield from (f"--{name}", str(value))
