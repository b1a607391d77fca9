"""Decides who may join."""

from atoll.protocol.base_model import base_conflict
from atoll.protocol.hyperparameters import differences
from atoll.protocol.messages import RUN_OVER, Hello, RefusalKind, Refuse, SessionId
from atoll.protocol.versions import protocol_fault
from atoll.storage.migrations.fabric_names import without_fabric_prefix
from atoll.storage.tape.states import MemberState
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.intake.recipes import OTHER_MODEL, Recipes
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import Member, Roster
from atoll.syncer.machine.lifecycle.finish import Finish
from atoll.tensors.layout import fingerprint, first_difference

OTHER_NAME = "choose another name, or after a crash wait for this one with JoinOptions(name_wait_s=60)"
OTHER_VALUES = (
    "correct its config, make that the run's with `atoll resume RUN --new-recipe --from-site {site}`, or allow both "
    "with `atoll set RUN mixed-hyperparameters=on`"
)


def wrong_syncer(hello: Hello, run_id: str) -> Refuse | None:
    """Return a refusal if the learner speaks another protocol, or asks for another run."""
    if fault := protocol_fault(hello.protocol, hello.version):
        return Refuse(RefusalKind.PROTOCOL, fault)
    if hello.run_id and hello.run_id != run_id:
        return Refuse(RefusalKind.RUN, f"the learner asks for run {hello.run_id!r}, the syncer serves {run_id!r}")
    return None


class Handshake:
    """Checks the Hello of a learner."""

    def __init__(
        self, ctx: Context, roster: Roster, fleet: Fleet, finish: Finish, recipes: Recipes, learners_max: int
    ) -> None:
        self._ctx = ctx
        self._layout = ctx.layout
        self._roster = roster
        self._fleet = fleet
        self._finish = finish
        self._recipes = recipes
        self.learners_max = learners_max

    def resumed(self, hello: Hello) -> Member | None:
        """Return the session that this Hello resumes, or None if the learner needs a new session."""
        member = self._roster.by_session(SessionId(hello.name, hello.generation))
        if member is not None and (member.state is not MemberState.ENDED or member.uploading):
            return member
        return None

    def refusal(self, hello: Hello) -> Refuse | None:
        """Return why this Hello is refused, or None if it is answered with Welcome."""
        refusal = wrong_syncer(hello, self._ctx.config.run_id)
        if refusal is None:
            refusal = self._wrong_model(hello)
        if refusal is None and self._recipes.is_outdated(hello):
            refusal = self._recipes.outdated_refusal()
        if refusal is None and self.resumed(hello) is None:
            refusal = self._refusal_of_new_session(hello)
        return refusal

    def _wrong_model(self, hello: Hello) -> Refuse | None:
        """Return a refusal if the learner's tensors are not the run's."""
        if hello.fingerprint == self._layout.fingerprint:
            return None
        tensors = [without_fabric_prefix(tensor) for tensor in self._layout.tensors()]
        difference = first_difference(tensors, self._ctx.config.chosen_tensors(hello.tensors))
        if difference:
            return Refuse(RefusalKind.LAYOUT, f"{difference}; {OTHER_MODEL}")
        if hello.fingerprint != fingerprint(hello.tensors, hello.extra):
            return Refuse(RefusalKind.LAYOUT, "the models' fingerprints differ; install the same version")
        return None

    def _refusal_of_new_session(self, hello: Hello) -> Refuse | None:
        """Return why a learner may not start a new session, or None if it may."""
        member = self._roster.by_name(hello.name)
        if hello.resume_only:
            return Refuse(RefusalKind.REPLACED, f"this session of learner {hello.name!r} has ended")
        if self._roster.newest_generation(hello.name) > hello.generation > 0:
            return Refuse(RefusalKind.REPLACED, f"a newer session of learner {hello.name!r} replaced this one")
        if not self._finish.joinable:
            return RUN_OVER
        if member is not None and member.present and member.stream is not None:
            return Refuse(RefusalKind.NAME, f"the name {hello.name!r} is in use by a live learner; {OTHER_NAME}")
        if member is None and len(self._roster.present()) >= self.learners_max:
            return Refuse(RefusalKind.SETTINGS, f"the syncer already has {self.learners_max} learners, its limit")
        if conflict := base_conflict(self._fleet.base_for(hello.name), hello.base):
            return Refuse(RefusalKind.LAYOUT, conflict)
        return self._recipes.refusal(hello) or self._other_hyperparameters(hello)

    def _other_hyperparameters(self, hello: Hello) -> Refuse | None:
        difference = next(differences(hello.hyperparameters, self._fleet.hyperparameters_for(hello.name)), None)
        if difference is None or self._ctx.live_config.mixed_hyperparameters:
            return None
        name, own, in_run = difference
        text = (
            f"this site states {name}={own:.100}, but the run has {in_run:.100}; {OTHER_VALUES.format(site=hello.name)}"
        )
        return Refuse(RefusalKind.OTHER_PLAN, text)
