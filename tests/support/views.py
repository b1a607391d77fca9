"""Read models for tests."""

from collections.abc import Iterable

from atoll.monitor.view.run_view import RunView
from atoll.storage.tape.records import Record


def fold(lines: Iterable[Record]) -> RunView:
    """Return the read model of a whole tape."""
    view = RunView()
    for line in lines:
        view.feed(line)
    return view
