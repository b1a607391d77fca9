"""Rank 0: runs the state machine and the agent, and sends the others their actions.

At each boundary it receives the step of every rank, decides as any learner does, and releases them. All ranks carry out
an action together, each on its part of the model, before the agent receives the result.
"""

from __future__ import annotations

import contextlib
import math
import selectors
from collections.abc import Sequence
from typing import Any

from torch import Tensor, nn

from atoll.errors import RunError
from atoll.learner.action_executor import ActionExecutor
from atoll.learner.driver import JoinedLearner
from atoll.learner.machine.events import Capture, Captured, ModelAction, UpdateApplied
from atoll.learner.process.connection import Connection
from atoll.learner.pytorch.checks.model_monitor import ModelMonitor
from atoll.learner.pytorch.gpu.fragment_copies import gpu_copies_of
from atoll.learner.pytorch.ranks.block_copies import fragments_of
from atoll.learner.pytorch.ranks.blocks import share_of
from atoll.learner.pytorch.ranks.messages import (
    Begin,
    EndCopies,
    Failed,
    FirstRows,
    Link,
    LinkLostError,
    NextStep,
    Over,
    Stepped,
)
from atoll.learner.pytorch.ranks.remote_ranks import serve
from atoll.learner.pytorch.ranks.rendezvous import ranks_with_own_data
from atoll.learner.step_timers import Timers


class RankGroup:
    """Links from the leader to the other ranks of its learner."""

    def __init__(self, links: Sequence[Link], blocks: Sequence[Link] = ()) -> None:
        """blocks: links that carry bytes, to ranks on other machines."""
        self._links = list(links)
        self.blocks = list(blocks)
        self._loss_sums = [0.0] * len(links)
        self.ready = 0
        """Number of copies that can end on all of them."""
        self.notices_s: list[float] = []
        """Seconds until ranks that have received SIGTERM are killed."""

    @property
    def count(self) -> int:
        """Number of ranks, with the leader."""
        return 1 + len(self._links)

    def send(self, order: Any, descriptors: tuple[int, ...] = ()) -> None:
        """Send a message to all. A rank that is gone is noticed when it does not answer."""
        for link in self._links:
            with contextlib.suppress(LinkLostError):
                link.send(order, descriptors)

    def answers(self) -> list[Any]:
        """Return one answer per rank, in order. Raises the error of a rank that failed, RunError if one is gone."""
        found: dict[int, Any] = {}
        with selectors.DefaultSelector() as selector:
            for index, link in enumerate(self._links):
                selector.register(link.sock, selectors.EVENT_READ, index)
            while len(found) < len(self._links):
                for key, _ in selector.select():
                    found[key.data] = self._answer(key.data)
                    selector.unregister(key.fileobj)
        return [found[index] for index in range(len(self._links))]

    def _answer(self, index: int) -> Any:
        try:
            answer = self._links[index].receive()
        except LinkLostError as error:
            raise RunError(
                f"rank {index + 1} of this learner ended; start all its ranks again (torchrun --max-restarts does)"
            ) from error
        if isinstance(answer, Failed):
            raise answer.error(f"rank {index + 1}")
        return answer

    def stepped(self) -> tuple[int, float, list[bool]]:
        """Return tokens, sum of tokens * loss (nan: not finite) and `skipped` of the other ranks for this step."""
        steps: list[Stepped] = self.answers()
        sums = [step.loss_sum for step in steps]
        loss_sum = sum(sums) - sum(self._loss_sums)
        self._loss_sums = sums
        self.ready = min(step.ready for step in steps)
        self.notices_s = [step.shutdown_timeout_s for step in steps if step.shutdown_timeout_s is not None]
        finite = all(step.finite for step in steps)
        return sum(step.tokens for step in steps), loss_sum if finite else math.nan, [step.skipped for step in steps]

    def close(self) -> None:
        """Close all links, which ends the other ranks."""
        for link in (*self._links, *self.blocks):
            link.close()


class GroupExecutor(ActionExecutor):
    """Carries out every action on all ranks at once, each on its own part of the model."""

    def __init__(self, group: RankGroup, own: ActionExecutor, timers: Timers) -> None:
        super().__init__(own.fragments, own.monitor, timers, async_copies=own.async_copies)
        self._group = group

    def do(self, action: ModelAction) -> int | tuple[int, ...] | None:
        """Carry out one action on all ranks; return the answer of this one."""
        self._group.send(action)
        answer = super().do(action)
        for rank, other in enumerate(self._answers(), 1):
            if isinstance(action, Capture) and other.mark != answer:
                raise RunError(
                    f"rank 0 and rank {rank} of this learner hold different values of the same parameters; average "
                    "their gradients (DistributedDataParallel), or give JoinOptions(one_learner_per_rank=True)"
                )
        return answer

    @property
    def ready(self) -> int:
        """Number of copies, from the oldest on, that can end on all ranks without waiting."""
        return min(super().ready, self._group.ready)

    def end(self, count: int) -> list[Captured | UpdateApplied]:
        """End the `count` oldest copies on all ranks."""
        if not count:
            return []
        self._group.send(EndCopies(count))
        ended = super().end(count)
        self._answers()
        return ended

    def _answers(self) -> list[Any]:
        with self._timers.timed("ranks"):
            return self._group.answers()


def group_executor(
    model: nn.Module,
    connection: Connection,
    timers: Timers,
    group: RankGroup,
    *,
    exact_loss: bool,
    gpu_buffer_bytes: int,
) -> GroupExecutor:
    """Tell the other ranks of the session, and prepare their parts of the model beside this one's.

    exact_loss: every step's loss is written to a log.
    """
    welcome, settings, layout = connection.welcome, connection.settings, connection.layout
    memory, payload = connection.client.memory, settings.payload
    copies = gpu_copies_of(model, payload, memory, gpu_buffer_bytes)
    async_copies = copies is not None or bool(group.blocks)
    name, constants = connection.setup.name, dict(welcome.constants)
    begin = Begin(name, welcome.generation, dict(welcome.settings), constants, exact_loss, async_copies)
    group.send(begin, (memory.fd,))
    for link in group.blocks:
        serve(link, layout, payload, memory)
    fragments = fragments_of(model, share_of(model, layout, leads=True), settings, memory, copies, leads=True)
    own = ActionExecutor(fragments, ModelMonitor(model, layout), timers, async_copies=async_copies)
    return GroupExecutor(group, own, timers)


class LeadingLearner(JoinedLearner):
    """What `atoll.join` returns on rank 0 of several."""

    def __init__(self, group: RankGroup, *parts: Any) -> None:
        self._group = group
        self._stepping = True
        super().__init__(*parts)
        self._data.ranks = ranks_with_own_data(self._model, group.count)
        self._data.send_first = lambda rows: group.send(FirstRows(rows, self._data.rows.dataset_rows))

    def start(self, deadline_s: float) -> None:
        """Wait until the model holds the run's parameters, on all ranks."""
        super().start(deadline_s)
        self._release()

    def _step(
        self, tokens: int, loss: float | Tensor | None, skipped: bool, metrics: dict[str, float | Tensor]
    ) -> None:
        self._stepping = True
        with self._timers.timed("ranks"):
            others, loss_sum, others_skipped = self._group.stepped()
        for shutdown_timeout_s in self._group.notices_s:
            self._termination.request(shutdown_timeout_s)
        if any(other != skipped for other in others_skipped):
            raise RunError(
                "skipped= differs between the ranks of this learner, and so do their models now; pass the "
                "scaler's result after averaging the gradients"
            )
        everyone = tokens + others
        if math.isnan(loss_sum):
            loss = math.nan
        elif loss is not None and everyone:
            value = loss.detach() if isinstance(loss, Tensor) else loss
            loss = (value * (tokens / everyone) if tokens else 0.0) + loss_sum / everyone
        super()._step(everyone, loss, skipped, metrics)
        self._release()

    def _release(self) -> None:
        """Let the other ranks train their next step, or end."""
        self._stepping = False
        if self._end is None:
            self._group.send(NextStep(self.progress, self.steps, self.generation, self._data.take_answers()))
        else:
            end = self._end
            self._group.send(Over(end.ok, end.kind, end.reason, self.progress, self.steps))
            self._group.close()

    def _break(self, error: BaseException) -> None:
        self._group.send(Failed.of(error))
        super()._break(error)
        self._group.close()

    def close(self, error: BaseException | None = None) -> None:
        """Leave the run, which ends the other ranks too."""
        super().close(error)
        if not self._stepping:
            self._group.close()
