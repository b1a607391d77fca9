"""The problems and notices of a run that stay visible for as long as they apply."""

from dataclasses import dataclass, field

from atoll.protocol.messages import LOCAL_STATE, WASTED
from atoll.protocol.problems import Problem, ProblemKind
from atoll.protocol.sites import OWNER, site_of_name
from atoll.storage.tape.records import HARM, NoticeLine, RefusalLine, ShardLine

ENTRIES_MAX = 256
HARMFUL_KINDS = (
    ProblemKind.FILES,
    ProblemKind.SKIPPED_STEPS,
    ProblemKind.INTERVAL,
    ProblemKind.REPEATS,
    ProblemKind.LEARNING_RATE,
    ProblemKind.OPTIMIZER,
)
"""Problems whose effect on the model outlasts them."""


@dataclass(slots=True)
class Alerts:
    """The problems and notices that currently apply, and the harmful ones that have ended."""

    problems: tuple[Problem, ...] = ()
    """The lasting problems that the syncer has published."""
    store_problem: Problem | None = None
    """A failure of the store. It cannot be on the tape, so only the syncer's own view has it."""
    wasted: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Maps each notice about wasted work to its learners. It is cleared when one of them rejoins or ends early."""
    harms: dict[str, int] = field(default_factory=dict)
    """The time of each event that has made the model worse. Extending the run or rolling it back clears them."""
    unused_since_ns: int = 0
    """Time at which the syncer has reported a checkpoint that the run does not use."""
    _unused_subject: str | None = None
    refusals: dict[str, RefusalLine] = field(default_factory=dict)
    """The newest refusal of each learner that has not joined since, by its name or else by @SITE."""
    earlier: dict[str, str] = field(default_factory=dict)
    """The causes of harmful problems that have ended, by subject."""
    local_state: str | None = None
    """The newest notice about tensors that the model file lacks."""
    shard_offline_since_ns: dict[int, int] = field(default_factory=dict)
    unblocked_ns: int = 0
    """Time at which a blocking problem last ended, or a syncer resumed the run."""
    resumed_ns: int | None = None
    """Time at which a syncer last resumed the run."""

    @property
    def has_shard_outage(self) -> bool:
        """Whether a shard is offline or frozen."""
        return bool(self.shard_offline_since_ns) or any(problem.kind is ProblemKind.SHARD for problem in self.problems)

    def on_problems(self, now_ns: int, problems: tuple[Problem, ...]) -> None:
        for previous in self.problems:
            if previous.is_blocking:
                self.unblocked_ns = now_ns
            elif previous.kind in HARMFUL_KINDS:
                self.add_earlier(_subject_of(previous), previous.cause)
        for problem in problems:
            self.earlier.pop(_subject_of(problem), None)
            if problem.kind is ProblemKind.UNUSED_CHECKPOINT and problem.subject != self._unused_subject:
                self._unused_subject = problem.subject
                self.unused_since_ns = now_ns
        self.problems = problems

    def on_resumed(self, now_ns: int) -> None:
        self.on_problems(now_ns, ())
        self.resumed_ns = now_ns
        self.unblocked_ns = now_ns

    def on_notice(self, line: NoticeLine) -> None:
        if line.about == WASTED:
            _add_bounded(self.wasted, line.text, line.learners)
        elif line.about == HARM and line.text not in self.harms:
            _add_bounded(self.harms, line.text, line.now_ns)
        elif line.about == LOCAL_STATE:
            self.local_state = line.text
        self.earlier.pop(line.text, None)

    def on_refusal(self, line: RefusalLine) -> None:
        _add_bounded(self.refusals, line.name or f"@{line.site}", line)

    def on_grant(self, name: str) -> None:
        if name in self.refusals and not self.refusals[name].has_other_data:  # A site opens its data after joining.
            del self.refusals[name]
        self.end_waste_of(name)

    def on_lease(self, name: str) -> None:
        self.refusals.pop(name, None)

    def end_waste_of(self, name: str) -> None:
        for text in [text for text, names in self.wasted.items() if name in names]:
            del self.wasted[text]
            self.add_earlier(text, text)

    def on_first_report(self, name: str, *, is_fleet_complete: bool) -> None:
        """End the refusal of an unnamed learner if this may be the same one. Many sites share the owner's ticket."""
        site = site_of_name(name)
        if site != OWNER or is_fleet_complete:
            self.refusals.pop(f"@{site}", None)

    def on_shard(self, line: ShardLine) -> None:
        if line.there:
            self.shard_offline_since_ns.pop(line.shard, None)
        else:
            self.shard_offline_since_ns[line.shard] = line.now_ns

    def clear_harms(self) -> None:
        for text in self.harms:
            self.add_earlier(text, text)
        self.harms = {}

    def add_earlier(self, subject: str, cause: str) -> None:
        _add_bounded(self.earlier, subject, cause)


def _subject_of(problem: Problem) -> str:
    return f"{problem.kind} {problem.subject}"


def _add_bounded[Entry](entries: dict[str, Entry], key: str, entry: Entry) -> None:
    entries[key] = entry
    if len(entries) > ENTRIES_MAX:
        oldest = next(iter(entries))
        del entries[oldest]
