"""The page of one or several runs: served while they go on, or saved as one file that works offline."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Mapping
from importlib.resources import files
from typing import Any

import msgspec

from atoll.common.bucket import Location
from atoll.errors import RunError
from atoll.monitor.page_data import page_data
from atoll.monitor.reader import Follower, not_begun
from atoll.monitor.run_view import RunView
from atoll.monitor.web import Answer, Route
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.tape.files import printable

REST = 20
"""Time between refreshes, as a multiple of their duration, so that they use at most 5% of a core."""


class Dashboard:
    """Serves the metrics of one or more runs, and follows their tapes. runs: name -> directory."""

    def __init__(self, runs: Mapping[str, Location]) -> None:
        self._views = {name: RunView(live=True, all_sessions=True) for name in runs}
        self._runs = {name: (run, Follower(run, self._views[name])) for name, run in runs.items()}
        self._lock = threading.Lock()
        self._data = b""
        self._next_s = 0.0

    @property
    def routes(self) -> dict[str, Route]:
        """What a WebServer serves."""
        return {
            "/": lambda: Answer(page(b"null"), "text/html; charset=utf-8"),
            "/data.json": lambda: Answer(self.data(), "application/json"),
        }

    def data(self) -> bytes:
        """Return the newest metrics as JSON. Browsers that ask at the same time get the same ones."""
        with self._lock:
            began_s = time.monotonic()
            if began_s >= self._next_s:
                is_first = not self._data  # it takes longer than later ones
                figures = [self._figures(name) for name in self._runs]
                self._data = msgspec.json.encode(figures)
                now_s = time.monotonic()
                self._next_s = now_s + REST * (now_s - began_s) * (not is_first)
            return self._data

    def _figures(self, name: str, *, must_have_begun: bool = False) -> Any:
        (run, follower) = self._runs[name]
        view = self._views[name]
        follower.follow_into(view.feed, view)
        if view.run is None and must_have_begun:
            raise RunError(f"run {run} {not_begun(run / TAPE_FOLDER)}")
        return printable({"name": name, **page_data(view)})

    def saved(self) -> bytes:
        """Return the page with its metrics, as one file."""
        return page(msgspec.json.encode([self._figures(name, must_have_begun=True) for name in self._runs]))


def page(data: bytes) -> bytes:
    """Return the page with this JSON embedded. With `null`, the page fetches its data from the server."""
    folder = files("atoll.monitor") / "page"
    parts = {
        b"style": (folder / "uplot.css").read_bytes() + (folder / "page.css").read_bytes(),
        b"library": (folder / "uplot.js").read_bytes(),
        b"data": data.replace(b"<", b"\\u003c"),  # a string could otherwise close the script tag
        b"script": (folder / "page.js").read_bytes(),
    }
    return re.sub(rb"\{\{(\w+)\}\}", lambda found: parts[found[1]], (folder / "page.html").read_bytes())
