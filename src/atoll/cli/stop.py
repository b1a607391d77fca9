"""`atoll stop`."""

from dataclasses import dataclass

from atoll.cli import arguments
from atoll.common.files.bucket import Location, is_present
from atoll.common.options import argument
from atoll.common.stdio import warn
from atoll.control.requests import stop_run
from atoll.control.stored_run import StoredRun
from atoll.storage.directory.run_directory import read_settings
from atoll.storage.models.final_model import final_model_of

EXIT_FAILED = 1


@dataclass(frozen=True, kw_only=True)
class Stop:
    """End a run early and for good.

    Learners upload their remaining work, and the syncer writes the final model. This command waits for that;
    Ctrl-C ends only the waiting. To continue the run later, use `atoll pause` instead.
    """

    run: Location = argument("Directory or bucket of the run.")


@arguments.command(Stop)
def main(options: Stop) -> int:
    """Return 0 if the run is over, 1 if it ended without a model."""
    run = StoredRun(options.run)
    read_settings(options.run)  # This raises an error if there is no run.
    if not run.is_over():  # Another command, or the run's last slot, may have been faster.
        stop_run(run, warn)
    return report_end(run)


def report_end(run: StoredRun) -> int:
    """Print how the run ended, and return the exit status."""
    location = run.location
    if not is_present(location):
        print(f"the run in {location} had not begun, and left no files")
        return 0
    model = final_model_of(location) if run.is_over() else None
    if model is not None:
        print(f"the run in {location} is over; its model is in {model}")
        return 0
    if run.config() is None:
        print(f"the run in {location} ended without a model, because no learner had joined")
    else:
        print(f"the run in {location} ended without a model; see `atoll status {location}`")
    return EXIT_FAILED
