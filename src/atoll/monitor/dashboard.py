"""The page of one or several runs: served while they go on, or saved as one file that works offline."""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Mapping
from importlib.resources import files
from typing import Any, cast

import msgspec

from atoll.common.bucket import Location
from atoll.errors import RunError
from atoll.monitor.page_data import page_data
from atoll.monitor.reader import Follower, not_begun
from atoll.monitor.run_view import RunView
from atoll.monitor.web import Answer, Route
from atoll.storage.directory.run_directory import TAPE_FOLDER
from atoll.storage.logs.evaluations import read_evals
from atoll.storage.tape.files import printable

READING_S = 0.15
"""Seconds spent reading a long tape at a time. Until all of it is read, the page shows a sample of the slots."""
REST = 20
"""Time between refreshes, as a multiple of their duration, so that they use at most 5% of a core."""


class Dashboard:
    """Serves the metrics of one or more runs, and follows their tapes. runs: name -> directory."""

    def __init__(self, runs: Mapping[str, Location]) -> None:
        self._runs = {name: (run, Follower(run, thin=True), RunView()) for name, run in runs.items()}
        self._first: dict[str, dict[str, Any]] = {}
        """Figures of the runs that are not read yet."""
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
                figures = [self._figures(name, READING_S / len(self._runs)) for name in self._runs]
                self._data = msgspec.json.encode(figures)
                now_s = time.monotonic()
                self._next_s = now_s + REST * (now_s - began_s) * all(each["complete"] for each in figures)
            return self._data

    def _figures(self, name: str, limit_s: float) -> dict[str, Any]:
        run, follower, view = self._runs[name]
        complete = follower.follow_into(view.feed, view, limit_s)
        if complete:
            self._first.pop(name, None)
        elif name in self._first:
            return self._first[name]
        else:
            view = follower.glance()
        if view.run is None and limit_s == math.inf:
            raise RunError(f"run {run} {not_begun(run / TAPE_FOLDER)}")
        shown = {"name": name, "complete": complete, **page_data(view, read_evals(run))}
        figures = cast(dict[str, Any], printable(shown))
        if not complete:
            self._first[name] = figures
        return figures

    def saved(self) -> bytes:
        """Return the page with its metrics, as one file."""
        return page(msgspec.json.encode([self._figures(name, math.inf) for name in self._runs]))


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
