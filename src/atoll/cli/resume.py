"""`atoll resume`."""

from __future__ import annotations

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.cli.console import warn
from atoll.cli.continuation import TICKETS_EXPIRED
from atoll.cli.run_end import refresh_summary
from atoll.common.bucket import Location
from atoll.common.limits import COUNT_MAX
from atoll.common.options import argument, option
from atoll.errors import ConfigError, RunError
from atoll.launcher.handles.control import pause_run, resume_run
from atoll.launcher.handles.stored_run import StoredRun
from atoll.launcher.options import RunOptions
from atoll.protocol.config import NO_LENGTH, RunConfig
from atoll.protocol.stages import Position, StageRequest, requested_config
from atoll.storage.checkpoints.rollback import IdleRun
from atoll.storage.tape.files import load_past
from atoll.syncer.persistence.bootstrap import Opened, present_config, resumed_run


@dataclass(frozen=True, kw_only=True)
class Resume:
    """Continue a run after `atoll pause`, or with an edited recipe.

    After a pause, its waiting syncers and sites go on by themselves.

    With --new-recipe, the run may be training, paused or over. Its sites stop. Restart them with an edited config,
    which may have another batch, length, schedule, optimizer setting, sequence length or RoPE. The run continues at the
    same number of tokens. Repeat the command to correct a change, or undo it with `atoll rollback`.
    """

    run: Location = argument("Directory or bucket of the run.")
    new_recipe: bool = option("Let the sites restart with an edited config.", False)
    expected_learners: int | None = option("With --new-recipe: another number of sites that share the batch.")
    recipe_batch_tokens: str | None = option("With --new-recipe: another batch, if the run began with this option.")
    steps: int | None = option("With --new-recipe: another total length, if the script does not set it.")
    epochs: float | None = option("With --new-recipe: another total length, in epochs.")
    tokens: str | None = option("With --new-recipe: another total length, in tokens.")

    def request(self) -> StageRequest:
        """Return the options of the new recipe. Raises ConfigError."""
        options = RunOptions(
            expected_learners=self.expected_learners,
            recipe_batch_tokens=self.recipe_batch_tokens,
            steps=self.steps,
            epochs=self.epochs,
            tokens=self.tokens,
        )
        return options.stage_request()


@command(Resume)
def main(options: Resume) -> int:
    """Return 0 once the run may continue."""
    run = StoredRun(options.run)
    request = options.request()
    if options.new_recipe:
        permit_new_recipe(run, request)
    elif request != StageRequest():
        raise ConfigError("these options change the run's recipe; add --new-recipe, or omit them")
    run.check_not_over()
    has_leader = resume_run(run, warn)
    if options.new_recipe:
        print("now restart every site with the edited config")
        print(f"if the run's syncer has ended too, give --run {options.run} to the command that started it")
    elif has_leader:
        print(f"the run in {options.run} continues")
    else:
        print(f"the run may continue, but has no syncer; repeat the command that started it, with --run {options.run}")
    return 0


def permit_new_recipe(run: StoredRun, request: StageRequest) -> None:
    """Pause the run, and store the permission. Raises ConfigError or RunError."""
    location = run.location
    opened = resumed_run(location)
    if opened is None:
        raise RunError(f"the run in {location} has not begun, so it has no recipe yet; start it with the new one")
    config = _check_request(run, opened, request)
    was_over = run.is_over()
    if was_over:
        run.wait_while(run.has_syncer, warn)
    else:
        pause_run(run, warn)
    _check_nothing_is_lost(run)
    try:
        reopened = IdleRun(location, opened.config, opened.layout).permit_new_recipe(request)
    except ConfigError as error:
        raise ConfigError(f"{error}. The run is paused meanwhile") from error
    except OSError as error:
        raise RunError(f"the new recipe was not stored ({error}); fix that, and repeat the command") from error
    refresh_summary(location)
    assert reopened.stage is not None
    print(reopened.stage.text)
    if config.recipe_batch_tokens and request.recipe_batch_tokens is None:
        print(f"its batch stays {config.recipe_batch_tokens:,} tokens, unless you add --recipe-batch-tokens")
    is_script_length_unknown = not config.declared_tokens and not config.script_length
    if is_script_length_unknown and request.length == NO_LENGTH:
        print(f"its length stays {config.length}, unless you add --{config.length.unit}")
    if was_over:
        print(TICKETS_EXPIRED)


def _check_nothing_is_lost(run: StoredRun) -> None:
    """Raise RunError if a syncer has crashed since the last checkpoint. Sites may still hold the newer model."""
    committed = load_past(run.tape, COUNT_MAX).snapshot.committed
    newest = committed.ancestors()[-1]
    if committed.merges_since(newest):
        raise RunError(
            f"the last syncer did not save its newest merges, and the run is paused; use `atoll resume {run.location}` "
            f"and let it train first, or drop them with `atoll rollback {run.location} --to {newest.slot}`"
        )


def _check_request(run: StoredRun, opened: Opened, request: StageRequest) -> RunConfig:
    """Return the present settings. Raise ConfigError for an impossible request now, before the run is paused."""
    config = present_config(run.location, opened)
    new = requested_config(config, request)
    checkpoints = run.ancestors()
    if not checkpoints:
        raise RunError(f"the run in {run.location} has no model yet; start a new run with the new recipe")
    newest = checkpoints[-1]
    position = Position(config, newest.progress, newest.tokens, newest.epochs)
    position.check_tokens_are_known(new)
    if request.length != NO_LENGTH and newest.length == config.length:
        position.check_tokens_remain(new)
    return config
