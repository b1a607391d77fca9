"""Explains a wait that has no time limit."""

from __future__ import annotations

from collections.abc import Callable


class WaitNotice:
    """Passes the explanation of a wait to `warn`, once for each new cause."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._cause: object = None

    def show(self, text: str, cause: object = None) -> None:
        """Pass `text` to `warn`, unless the previous call had the same cause.

        By default, the text itself identifies the cause. Pass `cause` if the text changes during one wait.
        """
        cause = cause or text
        if cause != self._cause:
            self._cause = cause
            self._warn(text)

    def clear(self) -> None:
        """Forget the cause, so that the next wait is explained again."""
        self._cause = None
