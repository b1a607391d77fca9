"""Compares the recipe and the checkpoint of a joining learner with the run's, and begins a new stage (R53 to R55)."""

from __future__ import annotations

from atoll.errors import ConfigError
from atoll.protocol.adoption import REPEATS, adopted_position, checkpoint_conflict
from atoll.protocol.config import RunConfig, with_changes
from atoll.protocol.declared_recipe import OTHER_RECIPE, OUTDATED_SHARE, is_share_outdated, recipe_conflict
from atoll.protocol.initial_weights import InitialWeights, WeightsOrigin
from atoll.protocol.messages import Advice, Hello, RefusalKind, Refuse
from atoll.protocol.model_settings import conflict, differences
from atoll.protocol.stages import Position, describe_length, describe_position, edited_config, length_conflict
from atoll.storage.tape.records import RunState, StageLine
from atoll.storage.tape.stage_lines import Boundary
from atoll.storage.tape.states import Phase
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.syncer.machine.model.fragments import CommittedFragments
from atoll.syncer.machine.slots.engine import SlotEngine

OTHER_MODEL = "join with the model of the run, or start a new run if its first learner was wrong"


class Recipes:
    """Holds the run to one recipe at a time."""

    def __init__(
        self, ctx: Context, roster: Roster, fragments: CommittedFragments, slots: SlotEngine, finish: Finish
    ) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fragments = fragments
        self._slots = slots
        self._finish = finish
        self._lr = 0.0
        """The newest learning rate that a script has reported."""
        self._is_lr_announced = False

    def restore(self, run_state: RunState) -> None:
        self._ctx.stage = run_state.stage
        self._lr = run_state.lr
        self._is_lr_announced = run_state.reached > run_state.stage.slot

    # ------------------------------------------------------------ who may join

    def is_outdated(self, hello: Hello) -> bool:
        """Return whether a learner's process has joined under an earlier recipe."""
        return 0 < hello.generation < self._ctx.stage.first_generation

    def outdated_refusal(self) -> Refuse:
        """Return the message that ends such a process."""
        if self._ctx.stage.permission is not None:
            text = "the run's owner has permitted a new recipe; restart this site with the edited config"
        else:
            recipe = describe_length(self._ctx.live_config)
            text = f"{self._ctx.stage.text}. Restart this site with the run's config, which has {recipe}"
        return Refuse(RefusalKind.RECIPE, text)

    def refusal(self, hello: Hello) -> Refuse | None:
        """Return why a learner's recipe or checkpoint keeps it from a new session, or None."""
        if self._ctx.live_config.newest_stage and is_share_outdated(self._ctx.live_config, hello.recipe.declared):
            return Refuse(RefusalKind.SETTINGS, OUTDATED_SHARE)
        for difference in differences(self._ctx.model_settings, hello.extra):
            if not difference.is_changeable:
                return Refuse(RefusalKind.LAYOUT, f"{difference.describe()}; {OTHER_MODEL}")
        fault = self._checkpoint_fault(hello)
        if fault is not None:
            return Refuse(RefusalKind.RECIPE, fault)
        edited = self._edited_config(hello)
        if edited is not None:
            return self._refusal_of_length(edited)
        refusal = self._conflict(hello)
        if refusal is None and self._awaits_longer_recipe:
            return self._refusal_of_length(self._ctx.live_config)
        return refusal

    @property
    def _awaits_longer_recipe(self) -> bool:
        """Whether the run was reopened at its end."""
        return self._ctx.stage.progress >= 1 and self._slots.reached == self._ctx.stage.slot and self._is_permitted

    @property
    def _is_permitted(self) -> bool:
        is_ending = self._finish.stopping or self._slots.reached >= self._slots.last
        return self._ctx.stage.permission_at(self._ctx.now_ns) is not None and not is_ending

    def _edited_config(self, hello: Hello) -> RunConfig | None:
        """Return the settings of the next stage, if this learner may and does change the recipe."""
        permission = self._ctx.stage.permission
        declared = hello.recipe.declared
        if permission is None or not self._is_permitted or (declared is not None and self._ctx.fleet.private):
            return None
        config = self._ctx.live_config
        edited = edited_config(config, declared, hello.length, keeps_length=permission.keeps_length)
        has_other_model = conflict(self._ctx.model_settings, hello.extra) is not None
        return edited if edited != config or has_other_model else None

    def _refusal_of_length(self, config: RunConfig) -> Refuse | None:
        try:
            self._position().check_tokens_remain(config)
        except ConfigError as error:
            return Refuse(RefusalKind.RECIPE, str(error))
        return None

    def _conflict(self, hello: Hello) -> Refuse | None:
        """Return a refusal if a learner differs from the run's recipe."""
        difference = conflict(self._ctx.model_settings, hello.extra)
        if difference is not None:
            return Refuse(RefusalKind.LAYOUT, f"{difference}; {OTHER_RECIPE}")
        if hello.recipe.declared is None:
            difference = length_conflict(self._ctx.config, self._ctx.live_config, hello.length)
        else:
            difference = recipe_conflict(self._ctx.live_config, hello.recipe.declared)
        return self._conflict_with_others(hello) if difference is None else Refuse(RefusalKind.RECIPE, difference)

    def _conflict_with_others(self, hello: Hello) -> Refuse | None:
        """Return a refusal if the learner's model settings conflict with the settings of an online learner.

        Comparing with the run is not enough. Its settings come from one learner, which may not have stated them all.
        """
        if hello.extra == self._ctx.model_settings:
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
        has_begun = config.is_fork or self._finish.phase is not Phase.WAITING
        if has_begun:
            return None  # Its position is fixed, so it adopts nothing.
        may_be_own = is_resumed_loop and not self._has_foreign_checkpoint(hello)
        if may_be_own and self._fragments.seeded:
            return None
        return checkpoint_conflict(config, hello.weights)

    # ------------------------------------------------------------ new stages

    def begin_stage_if_edited(self, hello: Hello) -> bool:
        """Take the recipe of a learner that is about to be admitted. Return whether that has begun a new stage."""
        edited = self._edited_config(hello)
        if edited is None:
            return False
        boundary = Boundary(
            now_ns=self._ctx.now_ns,
            slot=self._slots.reached,
            present=self._ctx.live_config,
            model_settings=self._ctx.stage.stage.model_settings,
            position=self._position(),
            first_generation=self._roster.next_generation,
            lr=self._lr,
        )
        self._begin(boundary.change(hello.name, edited, self._ctx.model_settings, hello.extra))
        return True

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
        position = adopted_position(self._ctx.live_config, weights)
        where = describe_position(position.config, position.progress)
        text = f"adopted step {weights.step:,} of plain training from learner {name}; the run continues {where}"
        self._roster.ended_tokens = position.tokens
        self._begin(
            StageLine(now_ns=self._ctx.now_ns, text=text, progress=position.progress, earlier_tokens=position.tokens)
        )
        self._ctx.notice(REPEATS)
        for member in self._roster.present():
            self._slots.send_pace(member)

    def _position(self) -> Position:
        progress = self._slots.progress
        return Position(self._ctx.live_config, progress.done, self._roster.settled_tokens(), progress.epochs)

    def _begin(self, line: StageLine) -> None:
        ctx = self._ctx
        ctx.write(line, sync=True)
        ctx.stage = line
        ctx.fleet = ctx.fleet.without_batch()
        self._slots.continue_at(with_changes(ctx.live_config, line.changes), line.progress)
        self._fragments.forget_norms()
        self._is_lr_announced = False

    def record_lr(self, member: Member, lr: float) -> None:
        """Show the learning rate before and after a change, because a schedule in steps is easily edited wrongly."""
        if not lr:
            return
        self._lr = lr
        before = self._ctx.stage.lr
        if before and not self._is_lr_announced:
            self._is_lr_announced = True
            text = f"the config's learning rate was {before:.3g} under the last recipe, and is {lr:.3g} now"
            self._ctx.notice(text)
            self._ctx.send(member.stream, Advice(text))
