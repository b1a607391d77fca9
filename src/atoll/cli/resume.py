"""`atoll resume`."""

from dataclasses import dataclass

from atoll.cli.arguments import command
from atoll.common.files.bucket import Location
from atoll.common.options import advanced, argument, option
from atoll.common.stdio import warn
from atoll.control.new_plan import NewPlan
from atoll.control.requests import resume_run
from atoll.control.stored_run import StoredRun
from atoll.errors import ConfigError
from atoll.protocol.config import check_between
from atoll.protocol.plan import PlanOptions
from atoll.syncer.service.run_options import RunOptions

WAIT_MAX_S = 86_400


@dataclass(frozen=True, kw_only=True)
class Resume:
    """Continue a run after `atoll pause`, or with an edited recipe.

    After a pause, its waiting syncers and sites go on by themselves.

    To change the batch, length, schedule, optimizer, data, sequence length or RoPE, edit the sites' configs, and then
    give --new-recipe. The sites restart, and this command shows what they now propose. Once you confirm that, the run
    continues at the same number of tokens. If the recipe is in a script's flags, first restart each site's `atoll run`
    with the new flags. `atoll rollback` undoes a change.
    """

    run: Location = argument("Directory or bucket of the run.")
    new_recipe: bool = option("Restart the sites, and take the run's next plan from their edited configs.", False)
    from_site: str | None = option("With --new-recipe: the site whose config is right, if they disagree.")
    yes: bool = option("With --new-recipe: commit the plan without asking.", False)
    wait: float = advanced("With --new-recipe: time for the sites to restart, such as 30m.", 600.0, is_duration=True)
    expected_learners: int | None = option("With --new-recipe: another number of sites that share the batch.")
    recipe_batch_tokens: str | None = option("With --new-recipe: another batch, if the run began with this option.")
    steps: int | None = option("With --new-recipe: another total length, which wins over the configs'.")
    epochs: float | None = option("With --new-recipe: another total length, in epochs.")
    tokens: str | None = option("With --new-recipe: another total length, in tokens.")

    def plan_options(self) -> PlanOptions:
        """Return the options of the new plan. Raises ConfigError."""
        options = RunOptions(
            expected_learners=self.expected_learners,
            recipe_batch_tokens=self.recipe_batch_tokens,
            steps=self.steps,
            epochs=self.epochs,
            tokens=self.tokens,
        )
        return options.plan_options()


@command(Resume)
def main(options: Resume) -> int:
    """Return 0 once the run may continue."""
    run = StoredRun(options.run)
    given = options.plan_options()
    check_between("wait", options.wait, 0, WAIT_MAX_S)
    if options.new_recipe:
        NewPlan(
            run=run, given=given, right_site=options.from_site, wait_s=options.wait, is_confirmed=options.yes
        ).commit()
    elif options != Resume(run=options.run):
        raise ConfigError("these options change the run's recipe; add --new-recipe, or omit them")
    run.check_not_over()
    has_leader = resume_run(run, warn)
    if has_leader:
        print(f"the run in {options.run} continues")
    else:
        print(f"the run may continue, but has no syncer; repeat the command that started it, with --run {options.run}")
    return 0
