"""One rank's links to the ranks below it: it sends them the same orders, and combines their answers."""

import contextlib
import logging
import selectors
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from atoll.errors import RankError, RunError
from atoll.learner.ranks.messages import (
    IF_IT_HANGS,
    LEFT_ALONE,
    LONG_WAIT_S,
    RESTART_RANKS,
    CaptureStored,
    Failed,
    Leaving,
    MissingRanks,
    RankSocket,
    RankStep,
    ReplicaSamples,
    StillWaiting,
    UpdatesReady,
    frame_of,
)
from atoll.protocol.site_link.frames import LinkLostError
from atoll.protocol.site_link.shared_memory import SharedMemory

_log = logging.getLogger("atoll")


class PendingAnswers:
    """Collects answers until each link has sent one. The keys of `links` are the ranks at their other ends."""

    def __init__(self, links: Mapping[int, RankSocket]) -> None:
        self._links = links
        self._answers = {rank: deque[Any]() for rank in sorted(links)}
        """A rank may report several captures before another has reported the first."""
        self._awaited_by_relays: dict[int, tuple[int, ...]] = {}

    @property
    def has_begun(self) -> bool:
        return any(self._answers.values()) or bool(self._awaited_by_relays)

    @property
    def is_complete(self) -> bool:
        return all(self._answers.values())

    @property
    def missing_ranks(self) -> tuple[int, ...]:
        """The ranks that are known not to have answered, also behind relays."""
        silent = [rank for rank, answers in self._answers.items() if not answers]
        return tuple(sorted(missing for rank in silent for missing in self._awaited_by_relays.get(rank, (rank,))))

    def receive_from(self, rank: int) -> None:
        """Read one message. Raises the error of a rank that has failed, and RankError if this rank is gone."""
        try:
            [message] = self._links[rank].receive()
        except LinkLostError as error:
            raise rank_ended(rank) from error
        if isinstance(message, Failed):
            raise message.error(f"rank {rank}")
        if isinstance(message, MissingRanks):
            self._awaited_by_relays[rank] = message.ranks
        else:
            self._answers[rank].append(message)
            self._awaited_by_relays.pop(rank, None)

    def take(self) -> list[Any]:
        """Remove and return the oldest answer of each link, in the order of their ranks."""
        return [answers.popleft() for answers in self._answers.values()]


class RankGroup:
    """The links of rank 0. The keys are the ranks at their other ends."""

    def __init__(self, links: Mapping[int, RankSocket]) -> None:
        self.memory: SharedMemory | None = None
        """Set once the learner has an agent, which reports long waits to the syncer."""
        self._links = links
        self._pending = PendingAnswers(links)
        self._selector = selectors.DefaultSelector()
        for rank, link in links.items():
            self._selector.register(link.sock, selectors.EVENT_READ, rank)

    def send(self, *messages: Any, descriptors: tuple[int, ...] = ()) -> None:
        """Send the same messages to all ranks."""
        send_to_all(self._links.values(), frame_of(messages), descriptors)

    def scatter(self, messages: Sequence[Sequence[Any]]) -> None:
        """Send each rank its own messages."""
        for link, own in zip(self._links.values(), messages, strict=True):
            send_to_all([link], frame_of(own))

    def answer(self, timeout_s: float | None = None) -> Any:
        """Return the combined answer of all other ranks. Raises the errors of `answers` and `combine`."""
        return combine(self.answers(timeout_s))

    def answers(self, timeout_s: float | None = None) -> list[Any]:
        """Return one answer per link, in order.

        Raises the error of a rank that failed, RankError if one is gone, and TimeoutError after `timeout_s` of silence.
        """
        pending = self._pending
        while not pending.is_complete:
            readable = self._selector.select(LONG_WAIT_S if timeout_s is None else timeout_s)
            if not readable:
                if timeout_s is not None:
                    raise TimeoutError
                readable = self._explain_and_wait(pending.missing_ranks)
            for key, _ in readable:
                pending.receive_from(key.data)
        return pending.take()

    def _explain_and_wait(self, missing: Sequence[int]) -> list[tuple[selectors.SelectorKey, int]]:
        """Name a missing rank in the log and in the run's status, until some rank answers."""
        _log.warning(
            "rank 0 has waited %.0f s for rank %d%s; every rank must call join, and learner.step equally often; %s",
            LONG_WAIT_S,
            missing[0],
            " and others" if len(missing) > 1 else "",
            IF_IT_HANGS,
        )
        if self.memory is None:
            return self._selector.select()
        self.memory.awaited_rank = missing[0]
        try:
            return self._selector.select()
        finally:
            self.memory.awaited_rank = None

    def close(self) -> None:
        """Stop watching the links."""
        self._selector.close()


def rank_ended(rank: int) -> RankError:
    return RankError(f"rank {rank} of this learner ended; {RESTART_RANKS}")


def send_to_all(links: Iterable[RankSocket], frame: bytes, descriptors: tuple[int, ...] = ()) -> None:
    """Send a frame on each link. A rank that is gone is noticed when it does not answer."""
    for link in links:
        with contextlib.suppress(LinkLostError):
            link.send_frame(frame, descriptors)


def combine(answers: Sequence[Any]) -> Any:
    """Return one answer that stands for all of these. Raises RunError if the ranks have parted ways."""
    first = answers[0]
    if any(type(answer) is not type(first) for answer in answers):
        raise RunError(LEFT_ALONE)
    match first:
        case RankStep():
            return _combine_steps(answers)
        case CaptureStored():
            return _combine_captures(answers)
        case UpdatesReady():
            return UpdatesReady(min(answer.count for answer in answers))
        case Leaving():
            return Leaving(all(answer.has_trained_weights for answer in answers))
        case StillWaiting():
            return StillWaiting(_shortest_timeout_s(answers))
        case _:
            return first


def _combine_steps(steps: Sequence[RankStep]) -> RankStep:
    check_same_skips(step.skipped for step in steps)
    return RankStep(
        batches=[batch for step in steps for batch in step.batches],
        skipped=steps[0].skipped,
        ready_updates=min(step.ready_updates for step in steps),
        shutdown_timeout_s=_shortest_timeout_s(steps),
        feeds={rank: states for step in steps for rank, states in step.feeds.items()},
        offsets={rank: encoded for step in steps for rank, encoded in step.offsets.items()},
        decay={name: decay for step in steps for name, decay in step.decay.items()},
    )


def check_same_skips(skipped_by_rank: Iterable[bool]) -> None:
    """Raise RunError if only some ranks have skipped their step."""
    if len(set(skipped_by_rank)) > 1:
        raise RunError(
            "skipped= differs between the ranks of this learner, and so do their models now; pass the scaler's result "
            "after averaging the gradients"
        )


def _combine_captures(reports: Sequence[CaptureStored]) -> CaptureStored:
    """Return one of each group of identical samples, and the first rank's values of each integer tensor."""
    distinct: dict[bytes, ReplicaSamples] = {}
    for report in reports:
        for samples in report.samples:
            distinct.setdefault(samples.changes, samples)
    parts = {(part.name, part.start): part for report in reversed(reports) for part in report.constants}
    return CaptureStored(list(distinct.values()), tuple(parts.values()))


def _shortest_timeout_s(answers: Sequence[RankStep | StillWaiting]) -> float | None:
    return min((answer.shutdown_timeout_s for answer in answers if answer.shutdown_timeout_s is not None), default=None)
