"""The page of one or several runs: served while they go on, or saved as one file that works offline."""

import base64
import re
import time
from collections.abc import Mapping
from importlib.resources import files
from importlib.resources.abc import Traversable

import msgspec

from atoll.common.files.bucket import Location
from atoll.monitor.display.page_feed import RunFeed
from atoll.monitor.display.web import Response, Route
from atoll.monitor.view.reader import not_begun_error

READ_WAIT_S = 2.0
"""Time for which a request waits for new data, before it answers with the last data."""
LIBRARY = "uplot.js"


class Dashboard:
    """Follows some runs, which are given by their display names. Raises RunError if one cannot be read at first."""

    def __init__(self, runs: Mapping[str, Location]) -> None:
        self._feeds = [RunFeed(name, run) for name, run in runs.items()]

    @property
    def routes(self) -> dict[str, Route]:
        """Routes for a WebServer."""
        return {
            "/": lambda: Response(page(b"null"), "text/html; charset=utf-8"),
            "/data.json": lambda: Response(self.data(), "application/json"),
        }

    def data(self) -> bytes:
        """Return the newest data of each run as JSON."""
        for feed in self._feeds:
            feed.start_read()
        deadline_s = time.monotonic() + READ_WAIT_S
        for feed in self._feeds:
            feed.wait_for_read(deadline_s)
        return msgspec.json.encode([feed.report() for feed in self._feeds])

    def saved(self) -> bytes:
        """Return the page with its data, as one file."""
        for feed in self._feeds:
            if not feed.reading.has_begun:
                raise not_begun_error(feed.run)
        saved = {"unix_s": time.time(), "reports": [feed.report() for feed in self._feeds]}
        return page(msgspec.json.encode(saved))


def page(data: bytes) -> bytes:
    """Return the page with this JSON embedded. With `null`, the page fetches its data from the server."""
    folder = files("atoll.monitor") / "page"
    parts = {
        b"style": (folder / "uplot.css").read_bytes() + (folder / "page.css").read_bytes(),
        b"library": (folder / LIBRARY).read_bytes(),
        b"data": data.replace(b"<", b"\\u003c"),  # a string could otherwise close the script tag
        b"modules": _import_map(folder),
    }
    return re.sub(rb"\{\{(\w+)\}\}", lambda found: parts[found[1]], (folder / "page.html").read_bytes())


def _import_map(folder: Traversable) -> bytes:
    """Return an import map that contains the page's modules, so that they can import each other within one file."""
    imports = {}
    for file in sorted(folder.iterdir(), key=lambda file: file.name):
        if file.name.endswith(".js") and file.name != LIBRARY:
            source = f"{file.read_text(encoding='utf-8')}//# sourceURL={file.name}\n"
            imports[file.name] = "data:text/javascript;base64," + base64.b64encode(source.encode()).decode()
    return msgspec.json.encode({"imports": imports})
