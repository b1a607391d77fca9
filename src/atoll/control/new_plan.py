"""`atoll resume --new-recipe`: asks the sites for their plans, and commits the one that the owner confirms (R53).

docs/internals/architecture.md has the steps. Until the single write at the end, the run's plan is unchanged.
"""

import secrets
import select
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import NamedTuple

from atoll.common.files.bucket import poll_s
from atoll.common.script_events import RETRY_S
from atoll.common.stdio import exiting_on_signals, warn
from atoll.common.units import duration
from atoll.control.plan_change import Candidate, PlanChange, plan_of_site
from atoll.control.stored_run import POLL_S, StoredRun
from atoll.errors import ConfigError, FencedError, RunError
from atoll.monitor.display.run_end import refresh_summary
from atoll.monitor.view.reader import fold_run
from atoll.monitor.view.run_view import RunView
from atoll.plan.stages import Position, describe_position
from atoll.protocol.config import NO_LENGTH
from atoll.protocol.plan import NO_OPTIONS, Plan, PlanOptions, Proposal, describe_plan
from atoll.protocol.reasons import ReasonCode
from atoll.storage.checkpoints.rollback import IdleRun
from atoll.storage.directory import plan_review
from atoll.storage.directory.plan_review import Review
from atoll.storage.tape.files import load_past
from atoll.storage.tape.records import RefusalLine
from atoll.syncer.persistence.takeover import fence_last_syncer, has_any_syncer
from atoll.syncer.service.continuation import TICKETS_EXPIRED
from atoll.syncer.serving.refusal_log import REPEAT_NS

RENEW_S = 10.0
RETRYING_S = 1.5 * REPEAT_NS / 1e9
"""A refused site is probably still retrying if its newest refusal on the tape is younger than this."""
MOVED_ON = "the run has moved on meanwhile; repeat the command"
UNCHANGED = "The plan is unchanged"


class KnownSites(NamedTuple):
    """The sites that the tape knows."""

    training: frozenset[str]
    """Those that are online, or wait in a pause."""
    retrying: frozenset[str]
    """Those that try to join: they were refused just now, or a failed command has restarted them."""
    refused: dict[str, Proposal]
    """The proposals with which sites were refused, if they have not joined since."""
    everyone: frozenset[str]
    with_other_data: frozenset[str]
    """Those that were refused for their data. A script opens that only after it has joined, so no answer shows it."""


class Answers(NamedTuple):
    """The result of asking the sites."""

    known: KnownSites
    proposals: dict[str, Proposal]
    silent: str = ""
    """The awaited sites that have not answered, in words."""


@dataclass(frozen=True, kw_only=True)
class NewPlan:
    """One attempt to change a run's plan."""

    run: StoredRun
    given: PlanOptions
    right_site: str | None
    """The site whose config wins; None if all must agree."""
    wait_s: float
    is_confirmed: bool

    def commit(self) -> None:
        """Change the plan. The run is paused only while this runs. Raises ConfigError or RunError."""
        change = self._change()
        change.check_options()
        if not self.is_confirmed and not sys.stdin.isatty():
            raise ConfigError("no terminal can confirm the new plan; add --yes")
        print(f"the plan is {self._describe(change.present)}")
        if self.run.is_over():
            self._reopen(change)
            return
        review = Review(secrets.token_hex(8), change.present.options_with(self.given))
        before = self._known_sites()  # The pause restarts sites, and may take so long that their refusals look old.
        with exiting_on_signals(), self._reviewing(review):
            self._commit_after(review, before)

    def _reopen(self, change: PlanChange) -> None:
        """Change the plan of a finished run, which has no sites to ask."""
        if self.given.length == NO_LENGTH:
            unit = change.present.length.unit
            raise ConfigError(f"the run is over, so no site can propose a plan; add a greater total with --{unit}")
        self.run.wait_while(self.run.has_syncer, warn)
        idle_run = self._idle_run()
        plan = change.without_sites()
        self._confirm(change, plan, data_setters=None)
        self._store(idle_run, plan, data_setters=None)
        print(TICKETS_EXPIRED)
        print(
            "if the configs have other edits, start the syncer and the sites, and repeat this command without options"
        )

    def _commit_after(self, review: Review, before: KnownSites) -> None:
        answers = self._ask_sites(review, before)
        change = self._change()
        plan, data_setters = self._choose(change, answers)
        self._confirm(change, plan, data_setters)
        idle_run = self._paused_run(review)
        if self._change() != change:  # For example, by a rollback.
            raise RunError(MOVED_ON)
        self._store(idle_run, plan, data_setters)

    # ------------------------------------------------------------ the run

    def _change(self) -> PlanChange:
        config = self.run.config()
        checkpoints = self.run.ancestors()
        if config is None or not checkpoints:
            raise RunError(f"the run in {self.run.location} has no model yet; start a new run with the new recipe")
        if config.keep_recipe:
            self.given.check_keeps_recipe()
        newest = checkpoints[-1]
        position = Position(newest.plan, newest.progress, newest.tokens, newest.epochs)
        present = self.run.plan_in_force()
        return PlanChange(present=present, position=position, given=self.given, is_adopted=config.adopt == 1)

    def _describe(self, plan: Plan) -> str:
        config = self.run.config()
        assert config is not None
        return describe_plan(plan, config.lr_scale)

    def _idle_run(self) -> IdleRun:
        """Return the paused run. Raises RunError if its syncer has crashed, because sites may hold a newer model."""
        location = self.run.location
        idle_run = self.run.idle()
        committed = load_past(self.run.tape).snapshot.committed
        newest = committed.ancestors()[-1]
        if committed.merges_since(newest):
            raise RunError(
                f"the last syncer did not save its newest merges; let the run train first, or drop them with "
                f"`atoll rollback {location} --to {newest.slot}`"
            )
        return idle_run

    def _store(self, idle_run: IdleRun, plan: Plan, data_setters: tuple[str, ...] | None) -> None:
        with _explaining_failed_write():
            reopened = idle_run.change_plan(plan, data_setters)
        assert reopened.stage is not None
        print(reopened.stage.text)
        refresh_summary(self.run.location)

    # ------------------------------------------------------------ the review

    @contextmanager
    def _reviewing(self, review: Review) -> Iterator[None]:
        """Keep a review open during this block, and so the run paused."""
        location = self.run.location
        present = self.run.plan()
        plan_review.open_review(location, review)
        has_ended = threading.Event()
        renewal = threading.Thread(target=self._renew_until, args=(review, has_ended), daemon=True)
        renewal.start()
        try:
            yield
        except (ConfigError, RunError) as error:
            if self.run.plan() == present:
                error.args = (f"{error}. {UNCHANGED}",)
            raise
        except KeyboardInterrupt, SystemExit:
            if self.run.plan() == present:
                warn(f"interrupted. {UNCHANGED}")
            raise
        finally:
            has_ended.set()
            renewal.join()
            with suppress(OSError):  # The review then expires.
                if plan_review.is_open(location, review):
                    plan_review.close_review(location)

    def _renew_until(self, review: Review, has_ended: threading.Event) -> None:
        while not has_ended.wait(RENEW_S):
            with suppress(OSError):
                plan_review.renew_review(self.run.location, review)

    def _check_is_open(self, review: Review) -> None:
        if not plan_review.is_open(self.run.location, review):
            raise RunError(
                "another command has resumed or stopped the run, or is changing its plan; see `atoll status`"
            )

    def _paused_run(self, review: Review) -> IdleRun:
        """Wait until no syncer or other command holds the run. The result refuses to write if one has since."""
        location = self.run.location
        deadline_s = time.monotonic() + max(self.wait_s, plan_review.LIFETIME_S)
        while not fence_last_syncer(location):
            self._check_is_open(review)
            if time.monotonic() >= deadline_s:
                raise RunError("the syncer has not paused in time; check its log and its clock, or raise --wait")
            time.sleep(poll_s(location, POLL_S))
        self.run.check_not_over()
        idle_run = self._idle_run()
        self._check_is_open(review)
        return idle_run

    # ------------------------------------------------------------ the sites

    def _ask_sites(self, review: Review, before: KnownSites) -> Answers:
        """Pause the run, restart its sites, and return their answers once all have come or the time is up."""
        has_syncer = has_any_syncer(self.run.location)
        idle_run = self._paused_run(review)
        known = self._known_sites()
        training = known.training | (before.training & known.retrying)
        known = known._replace(training=training, retrying=(known.retrying | before.retrying) - training)
        if not has_syncer or not self.wait_s:
            return Answers(known, {})
        with _explaining_failed_write():
            idle_run.end_sessions(known.training)
            self._check_is_open(review)
            plan_review.ask_sites(self.run.location, review)
        return self._collect(review, known)

    def _known_sites(self) -> KnownSites:
        view = fold_run(self.run.location)
        sessions = {name: session for name, session in view.newest_sessions().items() if session.end is None}
        paused = {name for name in sessions if view.history.reason_of(name).code is ReasonCode.PAUSED}
        online = {name for name, session in sessions.items() if session.state.is_online}
        refusals = {name: line for name, line in view.alerts.refusals.items() if _awaits_owner(line)}
        retrying = {name for name, line in refusals.items() if view.age_s(line.now_ns) < RETRYING_S}
        restarted = _restarted_in_this_stage(view) - refusals.keys()
        return KnownSites(
            training=frozenset(online | paused),
            retrying=frozenset(retrying | restarted),
            refused={name: line.proposal for name, line in refusals.items() if line.proposal is not None},
            everyone=frozenset(sessions.keys() | refusals.keys() | restarted),
            with_other_data=frozenset(name for name, line in refusals.items() if line.has_other_data),
        )

    def _missing(self, known: KnownSites, proposals: dict[str, Proposal], expected: int) -> str:
        """Return the sites that have yet to answer, in words; empty if there are none."""
        # Once the owner has named the right site, those that only retry do not matter.
        awaited = known.training | (known.retrying if self.right_site is None else {self.right_site})
        names = ", ".join(sorted(awaited - proposals.keys()))
        if names:
            return names
        # If all sites were stopped, the first one to answer may be one with an old config.
        is_anyone_unknown = not known.training and self.right_site is None and len(proposals) < expected
        return f"{expected - len(proposals)} of {expected} expected sites" if is_anyone_unknown else ""

    def _collect(self, review: Review, known: KnownSites) -> Answers:
        who = self._missing(known, {}, review.options.sites)
        print(f"waiting up to {duration(self.wait_s)} for {who} to start with the edited config", flush=True)
        print("`atoll run` restarts its scripts; start any other site by hand", flush=True)
        print(
            "scripts keep their flags; to change those, restart `atoll run` with new ones, and repeat this", flush=True
        )
        deadline_s = time.monotonic() + self.wait_s
        while True:
            self._check_is_open(review)
            proposals = plan_review.read_proposals(self.run.location, review)
            silent = self._missing(known, proposals, review.options.sites)
            if not silent or time.monotonic() >= deadline_s:
                return Answers(known, proposals, silent)
            time.sleep(poll_s(self.run.location, POLL_S))

    # ------------------------------------------------------------ the owner

    def _show(self, change: PlanChange, answers: Answers) -> list[Candidate]:
        """Print and return the plans that the sites propose."""
        proposals = dict(answers.proposals)
        refused = answers.known.refused
        if self.right_site in refused and self.right_site not in proposals:
            print(f"{self.right_site} has not answered, so this is the config with which it was last refused")
            proposals[self.right_site] = refused[self.right_site]
        candidates = change.candidates(proposals, answers.known.with_other_data)
        for candidate in candidates:
            print(f"  {candidate}")
        absent = answers.known.everyone - proposals.keys()
        if absent and self.wait_s:
            print(f"  {', '.join(sorted(absent))}: no answer")
        return candidates

    def _choose(self, change: PlanChange, answers: Answers) -> tuple[Plan, tuple[str, ...] | None]:
        """Return the plan on which the sites agree or that the owner names, and the sites that may set its data."""
        candidates = self._show(change, answers)
        silent = answers.silent
        if self.right_site is not None:
            return plan_of_site(candidates, self.right_site), (self.right_site,)
        if silent and (self.is_confirmed or not candidates):  # Only the sites with an old config may have answered.
            raise ConfigError(
                f"{silent} did not answer in {duration(self.wait_s)}; check the sites' logs, raise --wait, name the "
                "right site with --from-site NAME, or ask no site with --wait 0"
            )
        if not candidates:
            return self._plan_without_answers(change, answers.known), None
        if len(candidates) > 1:
            site = self._ask_for_site(candidates)
            return plan_of_site(candidates, site), (site,)
        sites = candidates[0].sites
        return plan_of_site(candidates, sites[0]), sites

    def _plan_without_answers(self, change: PlanChange, known: KnownSites) -> Plan:
        if self.given != NO_OPTIONS:
            return change.without_sites()
        if known.refused:
            names = ", ".join(sorted(known.refused))
            raise ConfigError(f"no site has answered; to take the last config of one of {names}, add --from-site NAME")
        raise ConfigError("no site has answered; start the syncer and a site with the edited config, and repeat this")

    def _ask_for_site(self, candidates: list[Candidate]) -> str:
        if self.is_confirmed:
            raise ConfigError("the sites disagree; name the one with the right config with --from-site NAME")
        return self._ask(f"the sites disagree; which has the right config, such as {candidates[0].sites[0]}?")

    def _confirm(self, change: PlanChange, plan: Plan, data_setters: tuple[str, ...] | None) -> None:
        progress = min(1.0, change.position.progress_under(plan))
        print(f"the new plan is {self._describe(plan)}; it continues {describe_position(plan, progress)}")
        print("its data stays" if data_setters is None else f"its data is that of {_describe_setters(data_setters)}")
        if not self.is_confirmed and self._ask("commit it? [y/N]").lower() not in ("y", "yes"):
            raise ConfigError("the new plan was not confirmed; correct the configs, and repeat the command")

    def _ask(self, question: str) -> str:
        """Return the owner's answer. The sites are idle meanwhile, so this waits only for a limited time."""
        print(question, end=" ", flush=True)
        limit_s = max(self.wait_s, plan_review.LIFETIME_S)
        readable, _, _ = select.select([sys.stdin], [], [], limit_s)
        if not readable:
            raise ConfigError(f"no answer came within {duration(limit_s)}; repeat the command")
        return sys.stdin.readline().strip()


def _describe_setters(sites: tuple[str, ...]) -> str:
    if len(sites) == 1:
        return sites[0]
    return f"the first of {', '.join(sites)} to open any"


def _awaits_owner(refusal: RefusalLine) -> bool:
    return refusal.proposal is not None or refusal.has_other_data


def _restarted_in_this_stage(view: RunView) -> set[str]:
    """Return the sites that a command has restarted without committing a plan, and that have not joined since."""
    first_generation = view.stages[-1].first_generation if view.stages else 0
    ends = [session.end for session in view.newest_sessions().values() if session.end is not None]
    recent_ends = [end for end in ends if view.age_s(end.now_ns) < RETRY_S]
    restarts = [end.session for end in recent_ends if end.reason.code is ReasonCode.NEW_RECIPE]
    return {session.name for session in restarts if session.generation >= first_generation}


@contextmanager
def _explaining_failed_write() -> Iterator[None]:
    try:
        yield
    except FencedError as error:
        raise RunError(MOVED_ON) from error
    except OSError as error:
        raise RunError(f"the run's store has failed ({error}); fix that, and repeat the command") from error
