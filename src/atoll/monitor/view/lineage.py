"""The training that the present model contains: that of a fork's parent too, but none that a rollback has undone."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence

from atoll.monitor.view.counters import TRAIN_LOSS_SHARE, LossPoint
from atoll.monitor.view.history import History


class Lineage:
    """Maps the moments of a run to positions in its present model. Make a new one when the history has grown."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._lasting = set(history.lasting_continuations())

    def tokens_at(self, now_ns: int) -> int | None:
        """Return the tokens in the model at a moment; None if a rollback has returned to an earlier one."""
        history = self._history
        points = bisect_right(history.loss_ns, now_ns)
        tokens = history.loss_tokens[points - 1] if points else 0
        past_count = bisect_right(history.continuations, now_ns, key=lambda continuation: continuation.now_ns)
        if past_count:
            continuation = history.continuations[past_count - 1]
            if continuation not in self._lasting:
                return None
            tokens = continuation.model_tokens + max(0, tokens - continuation.computed_tokens)
        is_undone = any(
            continuation.model_tokens < tokens
            for continuation in history.continuations[past_count:]
            if continuation in self._lasting
        )
        return None if is_undone else tokens

    def unmixed(self, points: Sequence[LossPoint]) -> Iterator[tuple[int, LossPoint]]:
        """Yield each point with its number of tokens, unless it is a mean over both sides of a rollback."""
        continuations = self._history.continuations
        rollbacks_ns = [
            continuation.now_ns for continuation in continuations if continuation.checkpoint_slot is not None
        ]
        previous = None
        for point in points:
            if previous is None:
                yield point.tokens, point
            elif bisect_left(rollbacks_ns, previous.now_ns) == bisect_left(rollbacks_ns, point.now_ns):
                yield point.tokens - previous.tokens, point
            previous = point

    def recent_loss(self) -> float | None:
        """Return the mean loss over the newest TRAIN_LOSS_SHARE of this run's tokens in the model; None without any."""
        points = self._history.losses(max(1, len(self._history.loss_ns)))
        lasting = [
            (tokens, point.loss) for tokens, point in self.unmixed(points) if self.tokens_at(point.now_ns) is not None
        ]
        if not lasting:
            return None
        wanted_tokens = TRAIN_LOSS_SHARE * sum(tokens for tokens, _ in lasting)
        missing_tokens = wanted_tokens
        loss_sum = 0.0
        while missing_tokens > 0:
            tokens, loss = lasting.pop()
            loss_sum += min(tokens, missing_tokens) * loss
            missing_tokens -= tokens
        return loss_sum / wanted_tokens
