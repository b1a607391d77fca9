"""Compares the script and the checkpoint of a joining learner with the run's plan, which it never changes (R53)."""

from atoll.plan.adoption import REPEATS, adopted_position, checkpoint_conflict
from atoll.plan.model_settings import conflict, differences
from atoll.plan.proposals import plan_conflict
from atoll.plan.shares import OUTDATED_SHARE, is_share_outdated, recipe_options_of
from atoll.plan.stages import describe_position
from atoll.protocol.declared_recipe import RecipeOptions
from atoll.protocol.initial_weights import InitialWeights, WeightsOrigin
from atoll.protocol.messages import Advice, Hello, RefusalKind, Refuse
from atoll.protocol.plan import NEW_RECIPE_COMMAND, NO_OPTIONS
from atoll.storage.tape.records import RunState, StageLine
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine

OTHER_MODEL = "join with the model of the run, or start a new run if its first learner was wrong"
OTHER_PLAN = f"give this site the run's config, or make its config the run's with {NEW_RECIPE_COMMAND}"


class Recipes:
    """Holds all learners to the run's plan."""

    def __init__(
        self, ctx: Context, roster: Roster, fragments: CommittedFragments, slots: SlotEngine, finish: Finish
    ) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fragments = fragments
        self._slots = slots
        self._finish = finish
        self._is_lr_announced = False

    def restore(self, run_state: RunState) -> None:
        self._ctx.plan = run_state.plan
        self._ctx.stage = run_state.stage
        self._is_lr_announced = run_state.reached > run_state.stage.slot

    @property
    def options(self) -> RecipeOptions:
        """The options that a site needs before it joins."""
        owners_options = self._ctx.plan.options_with(NO_OPTIONS)
        return recipe_options_of(self._ctx.config, owners_options, has_model=self._fragments.seeded)

    # ------------------------------------------------------------ who may join

    def is_outdated(self, hello: Hello) -> bool:
        """Return whether a learner's process has joined under an earlier plan."""
        return 0 < hello.generation < self._ctx.stage.first_generation

    def outdated_refusal(self) -> Refuse:
        """Return the message that ends such a process."""
        recipe = self._ctx.plan.describe_length()
        text = f"{self._ctx.stage.text}. Restart this site with the run's config, which has {recipe}"
        return Refuse(RefusalKind.NEW_PLAN, text)

    def refusal(self, hello: Hello) -> Refuse | None:
        """Return why a learner's script or checkpoint keeps it from a new session, or None."""
        for difference in differences(self._ctx.plan.model_settings, hello.extra):
            if not difference.is_changeable:
                return Refuse(RefusalKind.LAYOUT, f"{difference.describe()}; {OTHER_MODEL}")
        fault = self._checkpoint_fault(hello)
        if fault is not None:
            return Refuse(RefusalKind.CHECKPOINT, fault)
        fault = self._plan_fault(hello)
        if fault is not None:
            return Refuse(RefusalKind.OTHER_PLAN, fault)
        return self._conflict_with_others(hello)

    def _plan_fault(self, hello: Hello) -> str | None:
        plan = self._ctx.plan
        if is_share_outdated(self.options, hello.recipe.declared):
            return OUTDATED_SHARE
        difference = plan_conflict(plan, hello.proposal)
        if difference is not None:
            return f"{difference}; {OTHER_PLAN}"
        awaits_longer_plan = self._slots.progress.done >= 1 and self._slots.reached < self._slots.last
        if awaits_longer_plan:
            return (
                f"the run has trained all of its {plan.describe_length()}, which leaves nothing to train; give the "
                f"config a greater total, and use {NEW_RECIPE_COMMAND}"
            )
        return None

    def _conflict_with_others(self, hello: Hello) -> Refuse | None:
        """Return a refusal if the learner's model settings conflict with the settings of an online learner.

        Comparing with the run is not enough. Its settings come from one learner, which may not have stated them all.
        """
        if hello.extra == self._ctx.plan.model_settings:
            return None
        for member in self._roster.present():
            if member.setup.model_settings is None or member.session.name == hello.name:
                continue
            difference = conflict(member.setup.model_settings, hello.extra)
            if difference:
                return Refuse(
                    RefusalKind.LAYOUT, f"{difference}; correct this learner, or learner {member.session.name}"
                )
        return None

    def _has_foreign_checkpoint(self, hello: Hello) -> bool:
        """Return whether a script's newest checkpoint cannot be from this run, judging by its number (R52)."""
        is_known = hello.generation > 0 or self._roster.newest_generation(hello.name) > 0
        return not is_known and hello.resumed_step > self._roster.checkpoint_steps.highest

    def _checkpoint_fault(self, hello: Hello) -> str | None:
        config = self._ctx.live_config
        is_resumed_loop = hello.weights.origin is WeightsOrigin.RESUMED
        if config.parent_run_id and is_resumed_loop and self._has_foreign_checkpoint(hello):
            return (
                f"this site has resumed checkpoint {hello.resumed_step:,} of another run, and a fork must not save "
                "beside it; get the script's folders from atoll.checkpoint_folders, or give it an empty folder"
            )
        has_begun = config.is_fork or self._finish.phase is not Phase.WAITING
        if has_begun:
            return None  # Its position is fixed, so it adopts nothing.
        may_be_own = is_resumed_loop and not self._has_foreign_checkpoint(hello)
        if may_be_own and self._fragments.seeded:
            return None
        return checkpoint_conflict(config, self._ctx.plan, hello.weights)

    # ------------------------------------------------------------ earlier training

    def report_unused_progress(self, hello: Hello) -> None:
        """Warn if a late learner has resumed plain training, which a run that has begun cannot adopt."""
        config = self._ctx.config
        is_late = self._finish.phase is not Phase.WAITING and not config.adopt and not config.is_fork
        if is_late and hello.weights.origin is WeightsOrigin.RESUMED and self._has_foreign_checkpoint(hello):
            self._ctx.notice(
                f"learner {hello.name} has resumed step {hello.weights.step:,}, which this run has not reached; to "
                "continue plain training from there, start a new run with --adopt"
            )

    def adopt(self, name: str, weights: InitialWeights) -> None:
        """Move a new run to the position of the plain checkpoint from which this learner has supplied version 0."""
        position = adopted_position(self._ctx.config, self._ctx.plan, weights)
        where = describe_position(position.plan, position.progress)
        text = f"adopted step {weights.step:,} of plain training from learner {name}; the run continues {where}"
        self._roster.ended_tokens = position.tokens
        self._ctx.stage = StageLine(
            now_ns=self._ctx.now_ns,
            text=text,
            plan=position.plan,
            progress=position.progress,
            earlier_tokens=position.tokens,
        )
        self._ctx.write(self._ctx.stage, sync=True)
        self._slots.begin_at(position.progress)
        self._ctx.notice(REPEATS)
        for member in self._roster.present():
            self._slots.send_pace(member)

    def record_lr(self, member: Member, lr: float) -> None:
        """Show the learning rate before and after a change, because a schedule in steps is easily edited wrongly."""
        if not lr:
            return
        before = self._ctx.stage.lr
        if before and not self._is_lr_announced:
            self._is_lr_announced = True
            present = "still is" if f"{lr:.3g}" == f"{before:.3g}" else f"is {lr:.3g} now"
            text = f"the schedule's highest learning rate was {before:.3g} under the last recipe, and {present}"
            self._ctx.notice(text)
            self._ctx.send(member.stream, Advice(text))
