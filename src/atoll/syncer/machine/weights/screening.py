"""Finds learners that upload faulty work, and keeps that work from harming the model (R42).

In each slot, a learner's delta is compared with those of the other sites, by direction and by length. Its results
over one round count as one piece of evidence. A fault begins and ends only after several such rounds in a row.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from atoll.method.similarity import (
    DISAGREES_BELOW,
    NORM_RATIO_MAX,
    Comparison,
    Direction,
    Size,
    clip_factor,
    norm_ratios,
    similarities,
    summarize_round,
)
from atoll.policy.notice_rules import fault_text
from atoll.protocol.messages import Advice
from atoll.protocol.sites import voter_of
from atoll.storage.tape.records import SimilarityLine
from atoll.syncer.machine.context import Context
from atoll.syncer.machine.learners.contributions import Contribution
from atoll.syncer.machine.learners.fleet import Fleet
from atoll.syncer.machine.learners.members import NAMES_MAX, Member, Roster
from atoll.tensors.sketches import read_sketch, sketch_size

ROUNDS = 3
"""Rounds of evidence in a row that begin or end a fault."""
EVIDENCE_MIN = 0.6
"""Total weight that those rounds need.

A round in which a learner disagrees is weighted by how well the other sites agree. So if they agree only weakly, a
fault takes more rounds to confirm.
"""
DOUBLINGS_MAX = 4
"""Limit on how often the rounds needed to clear a fault can double: from 3 up to 48."""
AGREES_ABOVE = 0.6
"""A faulty learner agrees again if its similarity is above this share of the expected one."""
NOISE_FACTOR = 4
"""Similarity counts as evidence only if the other sites agree by this many standard deviations above chance."""
DECIMALS = 4
"""Precision of similarities on the tape."""
OTHER_DATA = ". It may just be reading another kind of data, so it is not excluded"


class Fault(StrEnum):
    """The ways in which a learner's deltas can be faulty."""

    DIRECTION = "direction"
    LENGTH = "length"


@dataclass(slots=True)
class FaultState:
    """Tracks whether a learner has a fault of one kind. It flips only after several contrary rounds in a row."""

    faulty: bool = False
    contrary_rounds: int = 0
    """Rounds in a row whose evidence contradicts `faulty`."""
    weight: float = 0.0
    """Sum of the weights of these rounds."""
    recoveries: int = 0
    """Number of times that the fault was cleared. Each doubles the rounds that it takes to clear it again."""

    @property
    def suspect(self) -> bool:
        """Whether it has the fault, or its newest round suggests so."""
        return self.faulty or self.contrary_rounds > 0

    def observe(self, *, looks_faulty: bool, weight: float = EVIDENCE_MIN) -> None:
        """Count the evidence of one round."""
        if looks_faulty == self.faulty:
            self.contrary_rounds = 0
            self.weight = 0.0
            return
        self.contrary_rounds += 1
        self.weight += weight
        doublings = min(self.recoveries, DOUBLINGS_MAX) if self.faulty else 0
        if self.contrary_rounds >= ROUNDS * 2**doublings and self.weight >= EVIDENCE_MIN:
            if self.faulty:
                self.recoveries += 1
            self.faulty = not self.faulty
            self.contrary_rounds = 0
            self.weight = 0.0


@dataclass(slots=True)
class Evidence:
    """The comparisons of one learner's current round, and the verdicts so far."""

    direction: FaultState
    length: FaultState = field(default_factory=FaultState)
    comparisons: list[Comparison] = field(default_factory=list)
    announced: tuple[Fault | None, bool] = (None, False)
    """The fault, and whether the learner was excluded, at the last notice."""

    @property
    def fault(self) -> Fault | None:
        if self.direction.faulty:
            return Fault.DIRECTION
        if self.length.faulty:
            return Fault.LENGTH
        return None


def _size_of(contribution: Contribution, norm: float) -> Size:
    announce = contribution.announce
    return Size(voter_of(contribution.session.name), norm, announce.c_steps, announce.c_tokens)


class Screening:
    """Collects evidence by name, so that a learner that keeps restarting is screened too."""

    def __init__(self, ctx: Context, roster: Roster, fleet: Fleet) -> None:
        self._ctx = ctx
        self._roster = roster
        self._fleet = fleet
        self._evidence: OrderedDict[str, Evidence] = OrderedDict()
        self._sketch_sizes = [sketch_size(fragment) for fragment in ctx.layout.fragments]
        self._slots_per_round = sum(size > 0 for size in self._sketch_sizes)
        """Number of fragments that have a sketch."""

    def compare(self, contributions: Sequence[Contribution]) -> None:
        """Compare a slot's contributions with each other. This may exclude or readmit their learners."""
        if not contributions:
            return
        fragment = contributions[0].announce.fragment
        if not self._sketch_sizes[fragment]:
            return
        members = []
        directions = []
        sizes = []
        for contribution in contributions:
            member = self._roster.by_session(contribution.session)
            sketch = read_sketch(part.sketch for _, part in sorted(contribution.parts.items()))
            if member is not None and sketch is not None:
                tokens = contribution.announce.c_tokens
                votes = not self._roster.is_excluded(member)
                members.append(member)
                directions.append(Direction(voter_of(member.session.name), sketch.unit, tokens, votes))
                sizes.append(_size_of(contribution, sketch.norm))
        for member, similarity, ratio in zip(members, similarities(directions), norm_ratios(sizes), strict=True):
            if similarity is not None:
                evidence = self._evidence_of(member.session.name)
                evidence.comparisons.append(Comparison(fragment, self._sketch_sizes[fragment], similarity, ratio))
                if len(evidence.comparisons) == self._slots_per_round:
                    self._evaluate_round(member, evidence)

    def clip_inputs(self, inputs: Sequence[Contribution]) -> None:
        """Shorten the inputs of a merge that are far longer than the others, unless the run uses a paper's method.

        With private data, the longest delta comes from the site whose data the model fits worst, and it must count.
        """
        if not (self._ctx.config.locked or self._ctx.config.weighting == "paper" or self._ctx.fleet.private):
            sizes = [_size_of(contribution, contribution.norm) for contribution in inputs]
            for contribution, ratio in zip(inputs, norm_ratios(sizes), strict=True):
                contribution.clip = clip_factor(ratio)

    def follow_settings(self) -> None:
        """Readmit all learners if an operator has turned exclusion off."""
        self._fleet.exclude(self._ctx.fleet.excluded if self._ctx.live_config.exclusion else ())

    def _evidence_of(self, name: str) -> Evidence:
        if name not in self._evidence:
            if name in self._ctx.fleet.excluded:  # An earlier syncer has excluded it.
                self._evidence[name] = Evidence(FaultState(faulty=True), announced=(Fault.DIRECTION, True))
            else:
                self._evidence[name] = Evidence(FaultState())
            if len(self._evidence) > NAMES_MAX:
                self._evidence.popitem(last=False)
        self._evidence.move_to_end(name)
        return self._evidence[name]

    def _evaluate_round(self, member: Member, evidence: Evidence) -> None:
        """Update a learner's fault states from the comparisons of one round, and act on the result."""
        own, expected, noise, ratio = summarize_round(evidence.comparisons)
        evidence.comparisons = []
        noise_floor = NOISE_FACTOR * noise
        disagrees = expected is not None and expected > noise_floor and own < DISAGREES_BELOW * expected
        if self._ctx.fleet.private:  # Private data in another language or on another topic looks just like a fault.
            evidence.direction = FaultState()
            evidence.length = FaultState()
        elif evidence.direction.faulty:
            own_min = noise_floor if expected is None else max(noise_floor / 2, AGREES_ABOVE * expected)
            has_recovered = own > own_min and ratio <= NORM_RATIO_MAX
            evidence.direction.observe(looks_faulty=not has_recovered)
        elif expected is not None:
            evidence.direction.observe(looks_faulty=disagrees, weight=expected)
        if expected is not None:
            evidence.length.observe(looks_faulty=ratio > NORM_RATIO_MAX)
        self._update_exclusion(member, faulty=evidence.direction.faulty, disagrees=disagrees)
        line = SimilarityLine(
            now_ns=self._ctx.now_ns,
            session=member.session,
            similarity=round(own, DECIMALS),
            expected=None if expected is None else round(expected, DECIMALS),
            length=round(ratio, DECIMALS),
            fault="" if evidence.fault is None else evidence.fault.value,
        )
        self._ctx.write(line)
        self._announce(member, evidence, line)

    def _update_exclusion(self, member: Member, *, faulty: bool, disagrees: bool) -> None:
        """Exclude a learner that is `faulty` and also `disagrees` in this round. Readmit one that has recovered."""
        name = member.session.name
        excluded = self._ctx.fleet.excluded
        faulty = faulty and self._reads_a_fair_sample(member)
        if name in excluded and not faulty:
            self._fleet.exclude([other for other in excluded if other != name])
        elif faulty and disagrees and name not in excluded and self._may_exclude():
            self._fleet.exclude([*excluded, name])

    def _reads_a_fair_sample(self, member: Member) -> bool:
        """Return whether a learner reads the same mix of data as the others, so that its deltas should agree.

        A healthy site may read another language for a day, or be the first that has a new mix of files.
        """
        others = [other for other in self._roster.ready() if other is not member]
        has_other_data = all(other.data.identity != member.data.identity for other in others)
        has_other_files = member.data.reads_files and has_other_data
        return not (member.data.may_be_skewed or has_other_files)

    def _may_exclude(self) -> bool:
        """Return whether exclusion is on, and the learners that agree have most of the throughput."""
        if self._ctx.config.locked or not self._ctx.live_config.exclusion:
            return False
        training = [member for member in self._roster if member.training]
        agreeing = [member for member in training if not self._evidence_of(member.session.name).direction.suspect]
        return 2 * sum(member.tokens_per_ns for member in agreeing) > sum(member.tokens_per_ns for member in training)

    def _announce(self, member: Member, evidence: Evidence, line: SimilarityLine) -> None:
        """Notify the operator and the learner if its fault or its exclusion has changed."""
        name = member.session.name
        excluded = self._roster.is_excluded(member)
        if evidence.announced == (evidence.fault, excluded):
            return
        evidence.announced = evidence.fault, excluded
        text = f"learner {name} is in line with the other sites again"
        if line.fault:
            text = fault_text(name, line.fault, line.similarity, line.expected, line.length, excluded)
            if not self._reads_a_fair_sample(member):
                text += OTHER_DATA
        self._ctx.notice(text)
        self._ctx.send(member.stream, Advice(text))
