"""Explains a wait that has no time limit."""

from __future__ import annotations

from collections.abc import Callable


class WaitNotice:
    """Prints the cause of a wait and its way out, once per cause. warn: prints a line."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._cause: object = None

    def show(self, text: str, cause: object = None) -> None:
        """Print the text if its cause is new. cause: identifies it if the text varies."""
        cause = cause or text
        if cause != self._cause:
            self._cause = cause
            self._warn(text)

    def clear(self) -> None:
        """End the wait."""
        self._cause = None
