"""Why something happened: stored as data, and turned into a sentence only where it is shown.

A reason is a code with at most one detail. Code compares codes, never sentences. To add a reason, add one member.
"""

from enum import StrEnum
from typing import NamedTuple

OWN_BATCHES = (
    "after atoll.join, loop over learner.batches(loader) or atoll.files(paths), or seed your own generators with "
    "learner.data_seed"
)


class ReasonCode(StrEnum):
    """A reason. Each member lists its code on the wire and the tape, its sentence, and optionally a remedy.

    A setting in backticks is an option of the syncer's command.
    """

    sentence: str
    remedy: str

    def __new__(cls, code: str, sentence: str, remedy: str = "") -> ReasonCode:
        member = str.__new__(cls, code)
        member._value_ = code
        member.sentence = sentence
        member.remedy = remedy
        return member

    @classmethod
    def _missing_(cls, value: object) -> ReasonCode:
        return cls.UNKNOWN

    # a contribution was not merged
    RUN_ENDING = "run_ending", "the run is ending"
    UNDONE = "undone", "its merge was lost with a syncer or a shard"
    SLOT_CLOSED = (
        "slot_closed",
        "it came too late for the merge",
        "its round trip is too long, or its steps are too irregular, for the run's pace",
    )
    BYTES_LATE = (
        "bytes_late",
        "its bytes had not arrived when collecting ended",
        "its uplink is too slow, or its rate varies",
    )
    BYTES_LOST = "bytes_lost", "a shard lost its bytes, and its learner is gone"
    STALE = (
        "stale",
        "its anchor is too old",
        "its downlink is too slow to receive the model once per round",
    )
    NOT_READY = "not_ready", "its learner was not ready"
    LEARNER_GONE = "learner_gone", "its learner is gone"
    DAMAGED = (
        "damaged",
        "its bytes do not match their hash",
        "bytes are damaged on the way or in memory: check that machine and its link",
    )
    NOT_FINITE = (
        "not_finite",
        "its values are not finite",
        "its training diverges: look at its data, lower its learning rate, clip gradients",
    )
    MERGE_NOT_FINITE = "merge_not_finite", "the merged fragment was not finite"
    NORM_TOO_LARGE = (
        "norm_too_large",
        "its norm is far above the usual for its fragment",
        "its gradients spike: clip them; or its learning rate differs from the others': let schedules follow "
        "`learner.progress`, also after a return",
    )
    INVALID_WEIGHT = (
        "invalid_weight",
        "its weight is not valid",
        "it counts steps or tokens wrongly",
    )
    DISAGREES = (
        "disagrees",
        "it disagrees with the other sites",
        "check its data, labels, tokenizer, learning rate and hardware",
    )

    # a session changed its state
    FIRST_PARAMETERS = "first_parameters", "it has its first parameters"
    DISCONNECTED = "disconnected", "connection closed"
    SILENT = "silent", "no message within the timeout"
    BACK = "back", "connected again"
    STALLED = "stalled", "no new step"
    STEPPING = "stepping", "training again"
    READMITTED = "readmitted", "its work is merged again"
    PAUSED = "paused", "the run is paused"
    WAITING = "waiting", "waiting for the run"

    # a session ended
    FINISHED = "finished", "finished"
    RUN_OVER = "run_over", "the run is over"
    LEFT = "left", "its script ended before the run"
    STOPPING = "stopping", "its script stopped training"
    """Counts as LEFT once the launcher has confirmed that the script has succeeded."""
    JOB_ENDED = "job_ended", "its job ended"
    NEW_SHARE = "new_share", "it restarts with another share of the batch"
    INTERRUPTED = "interrupted", "interrupted"
    YIELDED = "yielded", "its owner has the machine"
    FAILED = "failed", "its script failed"
    RANK_LOST = "rank_lost", "it lost one of its ranks or nodes"
    DIVERGED = "diverged", "diverged", "look at its data, lower its learning rate, clip gradients"
    REPLACED = "replaced", "it was started again"
    ROLLED_BACK = "rolled_back", "the run was rolled back"
    NEW_RECIPE = (
        "new_recipe",
        "the run's owner has asked for a new plan",
        "start it again with the run's config, unless its launcher does",
    )
    ALL_LOST = "all_lost", "the run returned to a checkpoint, because nobody held its newer model"
    EVICTED = "evicted", "evicted"
    OTHER_DATA = (
        "other_data",
        "refused, because its kind of data differs from the run's",
        "pass the same shared= on all learners, and data_weight= on all or none",
    )
    OTHER_UNIT = (
        "other_unit",
        "refused, because its steps are too large for the run's plan",
        "pass tokens to step(), in the plan's unit",
    )
    SAME_BATCHES = "same_batches", "stopped, because it trained on the same batches", OWN_BATCHES
    OTHER_BASE = (
        "other_base",
        "stopped, because its frozen parameters differ",
        "load the same base model at every start of every site, and give new frozen layers a seed",
    )
    LOCKED_OUT = "locked_out", "its site's ticket is no longer valid"
    NO_PLACE = "no_place", "the list of learners was full, and a new learner replaced it"

    # a slot closed
    ALL_ANNOUNCED = "all_announced", "all ready learners announced their work"
    NEXT_QUORUM = "next_quorum", "the next slot has its quorum"
    GRACE_OVER = "grace_over", "the grace window ended"
    NO_GRACE = "no_grace", "there was no grace window"
    ALL_DECLARED = "all_declared", "all learners declared their last work"
    TIME_OVER = "time_over", "time was up"
    PAUSING = "pausing", "nobody trains, and only learners that have left contributed"

    # the run entered another phase
    ALL_READY = "all_ready", "all expected learners are ready"
    START_WAIT_OVER = "start_wait_over", "the others can join later"
    STOPPED = "stopped", "stopped"
    ALL_SLOTS_CLOSED = "all_slots_closed", "all slots are done"
    ALL_SLOTS_SETTLED = "all_slots_settled", "all slots are settled"
    LAST_WORK_MERGED = "last_work_merged", "the last contributions are merged"
    ALL_LEFT = "all_left", "all learners have left"
    LEAVE_WAIT_OVER = "leave_wait_over", "some learners did not leave in time"

    UNKNOWN = "unknown", "a reason that only a newer version of Atoll has"


REFUSALS = frozenset(
    {
        ReasonCode.DAMAGED,
        ReasonCode.NOT_FINITE,
        ReasonCode.MERGE_NOT_FINITE,
        ReasonCode.NORM_TOO_LARGE,
        ReasonCode.INVALID_WEIGHT,
        ReasonCode.DISAGREES,
    }
)
"""Reasons for which the contribution itself is at fault. With any other reason, it counts as missed."""
GOOD_ENDS = frozenset({ReasonCode.FINISHED, ReasonCode.RUN_OVER})
"""Ends of a session that stayed to the end of the run."""
ORDERED_ENDS = GOOD_ENDS | {ReasonCode.NEW_RECIPE, ReasonCode.ROLLED_BACK}
"""Ends of a session that the run's length or its owner has caused."""
PLANNED_ENDS = frozenset(
    {ReasonCode.INTERRUPTED, ReasonCode.YIELDED, ReasonCode.JOB_ENDED, ReasonCode.NEW_SHARE, ReasonCode.LEFT}
)
"""Early ends of a session that somebody has intended."""
HANDOVERS = PLANNED_ENDS | {ReasonCode.STOPPING, ReasonCode.NEW_RECIPE}
"""Reasons for leaving after which the agent may still upload the learner's last work."""


class OutcomeKind(StrEnum):
    """After a missed slot, a learner keeps the work for its next contribution. It must drop refused work."""

    MISSED = "missed"
    REFUSED = "refused"


class Reason(NamedTuple):
    """[code, detail]: a code, and the number or text that belongs to it. `str(reason)` is the sentence."""

    code: ReasonCode
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.code.sentence} ({self.detail})" if self.detail else self.code.sentence

    @property
    def outcome(self) -> OutcomeKind:
        """Outcome of a contribution with this reason."""
        return OutcomeKind.REFUSED if self.code in REFUSALS else OutcomeKind.MISSED

    def with_remedy(self) -> str:
        """Return the sentence, followed by the likely cause and its remedy if there is one."""
        return f"{self}; {self.code.remedy}" if self.code.remedy else str(self)


NO_REASON = Reason(ReasonCode.UNKNOWN)
