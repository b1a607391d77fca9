"""The dashboard in a real browser: it shows nothing false, and can be used while it updates."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from atoll.cli.main import main
from atoll.common.files.bucket import Location, local_folder, parse_location
from atoll.monitor.display.dashboard import Dashboard
from atoll.monitor.display.web import WebServer
from atoll.protocol.messages import WASTED
from atoll.storage.logs.evaluations import EvalLine, append_eval
from atoll.storage.tape.files import Tape, newest_file
from atoll.storage.tape.records import NoticeLine, Record, ReopenedLine
from atoll.testing.ports import free_port
from simulator.specs import S
from tests.support.browser import chromium
from tests.support.dashboard_runs import CLOUD_NAME, abandoned, forked, healthy, month, rolled_back, sixteen, until
from tests.support.world_tapes import write_tape

pytestmark = pytest.mark.slow
expect = pytest.importorskip("playwright.sync_api").expect

DEADLINE_MS = 90_000
DASH = "–"
WATCH_CHARTS = """
// Records the newest plot in each place, and the texts of the newest drawing on each canvas.
window.plots = {};
const { clearRect, fillText } = CanvasRenderingContext2D.prototype;
CanvasRenderingContext2D.prototype.clearRect = function (...sizes) {
  this.canvas.texts = [];
  clearRect.apply(this, sizes);
};
CanvasRenderingContext2D.prototype.fillText = function (text, left, top) {
  this.canvas.texts.push({ text, left, top, right: left + this.measureText(text).width });
  fillText.call(this, text, left, top);
};
addEventListener("DOMContentLoaded", () => {
  const real = uPlot;
  window.uPlot = Object.assign(function (options, data, place) {
    return (plots[place.closest("[id]").id] = real(options, data, place));
  }, real);
});
"""

Page = Any
StartAtoll = Callable[..., subprocess.Popen[str]]


class LiveRun:
    """A tape that a test writes bit by bit, with the lock of a running syncer."""

    def __init__(self, path: Location, lines: list[Record], first_s: float = 10) -> None:
        local_folder(path).mkdir(parents=True)
        self.path = path
        self._lines = lines
        self._written_count = 0
        self._tape = Tape(path / "tape", 1, "")
        self.grow_to(first_s)

    def grow_to(self, stop_s: float) -> None:
        lines = until(self._lines, stop_s)
        for line in lines[self._written_count :]:
            self._tape.append(line)
        self._written_count = len(lines)
        self._tape.flush()
        if isinstance(self.path, Path):  # However slow the test is, the tape must not count as silent.
            tomorrow_s = time.time() + 86400
            os.utime(newest_file(self.path / "tape"), (tomorrow_s, tomorrow_s))

    def close(self) -> None:
        self._tape.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    expect.set_options(timeout=DEADLINE_MS)
    with chromium() as browser:
        yield browser


@pytest.fixture
def page(browser: Any) -> Iterator[Page]:
    """A page whose test fails if a script raises an error."""
    page = browser.new_page(viewport={"width": 1200, "height": 1000}, timezone_id="UTC")
    page.set_default_timeout(DEADLINE_MS)
    page.add_init_script(WATCH_CHARTS)
    errors = []
    page.on("pageerror", lambda error: errors.append(error.stack))
    yield page
    page.close()
    assert errors == []


@pytest.fixture
def live(tmp_path: Path) -> Iterator[Callable[..., LiveRun]]:
    """live(LINES, NAME or location, first_s=...)."""
    runs = []

    def begin(lines: list[Record], name: str | Location = "run", **options: float) -> LiveRun:
        runs.append(LiveRun(tmp_path / name if isinstance(name, str) else name, lines, **options))
        return runs[-1]

    yield begin
    for run in runs:
        run.close()


def show(page: Page, *runs: Location, fragment: str = "") -> None:
    server = WebServer("127.0.0.1:0", Dashboard({run.name: run for run in runs}).routes)
    page.goto(f"http://127.0.0.1:{server.port}/#{fragment}")
    expect(page.locator("#loss .u-over")).to_be_visible()


def show_saved(page: Page, run: Path) -> None:
    file = run.parent / "page.html"
    assert main(["dashboard", str(run), "--save", str(file)]) == 0
    page.goto(file.as_uri())


def serve(start_atoll: StartAtoll, run: Location, port: int) -> subprocess.Popen[str]:
    process = start_atoll("dashboard", str(run), "--listen", f"127.0.0.1:{port}")
    assert process.stdout.readline().startswith("http://")
    return process


def grow(page: Page, run: LiveRun, stop_s: float) -> None:
    """Let the run train on, and wait until the page shows that."""
    before = page.locator("#bar div").get_attribute("style")
    run.grow_to(stop_s)
    expect(page.locator("#bar div")).not_to_have_attribute("style", before)


def expect_stale(page: Page, cause: str) -> None:
    expect(page.locator("#verdict")).to_have_text(re.compile(rf"^This page has been stale since .* UTC: {cause}"))
    expect(page.locator("#verdict")).to_have_class("stale")
    expect(page).to_have_title(re.compile("^⚠ stale"))
    assert not re.search("running|left", page.inner_text("#progress"))


def expect_fresh(page: Page) -> None:
    expect(page.locator("#age")).to_contain_text(re.compile("^updated"))
    assert "stale" not in page.inner_text("body") + page.title()


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def point_at(page: Page, x: float) -> None:
    box = page.locator("#loss .u-over").bounding_box()
    left = page.evaluate("x => plots.loss.valToPos(x, 'x')", x)
    page.mouse.move(box["x"] + min(left, box["width"] - 1), box["y"] + box["height"] / 2)


def drag(page: Page, start: float, stop: float) -> None:
    point_at(page, start)
    page.mouse.down()
    point_at(page, stop)
    page.mouse.up()


def value_of(page: Page, label: str) -> Any:
    return page.locator("#loss .curves button").filter(has=page.get_by_text(label, exact=True)).locator(".value")


def x_range(page: Page, chart: str = "loss") -> list[float]:
    return page.evaluate("chart => [plots[chart].scales.x.min, plots[chart].scales.x.max]", chart)


def drawn_texts(page: Page) -> list[dict[str, Any]]:
    return page.evaluate("plots.loss.ctx.canvas.texts")


# ------------------------------------------------------------ the age of the data


def test_server_that_ends_or_hangs__makes_the_page_stale__until_it_returns_with_the_same_data(
    page: Page, live: Callable[..., LiveRun], start_atoll: StartAtoll
) -> None:
    run = live(healthy())
    port = free_port()
    server = serve(start_atoll, run.path, port)
    page.goto(f"http://127.0.0.1:{port}/")
    expect(page.locator("#verdict")).to_have_class("good")
    assert "left" in page.inner_text("#progress")

    server.kill()
    expect_stale(page, "the dashboard does not answer")
    assert page.inner_text("#earlier") == "At that time: Both learners take part."
    server = serve(start_atoll, run.path, port)
    expect_fresh(page)

    server.send_signal(signal.SIGSTOP)
    expect_stale(page, "the dashboard does not answer")
    server.send_signal(signal.SIGCONT)
    expect_fresh(page)
    expect(page.locator("#verdict")).to_have_class("good")


def test_folder_that_is_moved_away__makes_the_page_stale__until_it_returns(page: Page, tmp_path: Path) -> None:
    run = write_tape(tmp_path / "run", healthy())
    show(page, run)
    run.rename(tmp_path / "away")
    expect_stale(page, "the run cannot be read")
    (tmp_path / "away").rename(run)
    expect_fresh(page)


def test_computer_that_has_slept__shows_a_stale_page_before_any_request_ends(
    page: Page, live: Callable[..., LiveRun]
) -> None:
    show(page, live(healthy()).path)
    page.evaluate("void (window.fetch = () => new Promise(() => window.isWaiting = true))")
    page.wait_for_function("window.isWaiting")
    page.evaluate("void (Date.now = () => new Date().getTime() + 3600_000)")
    expect_stale(page, "no newer data has arrived")
    assert page.inner_text("#age").startswith("last updated 1 h")


def test_browser_with_a_wrong_clock__still_has_fresh_data(page: Page, live: Callable[..., LiveRun]) -> None:
    page.add_init_script("Date.now = () => new Date().getTime() + 3600_000")
    show(page, live(healthy()).path)
    expect_fresh(page)


def test_run_in_a_bucket__grows__and_is_stale_while_the_bucket_hangs(
    s3: subprocess.Popen[bytes], page: Page, live: Callable[..., LiveRun], start_atoll: StartAtoll
) -> None:
    run = live(healthy(), parse_location("s3://runs/first"))
    port = free_port()
    serve(start_atoll, run.path, port)
    page.goto(f"http://127.0.0.1:{port}/")
    expect_fresh(page)
    grow(page, run, 15)
    s3.send_signal(signal.SIGSTOP)
    try:
        expect_stale(page, "(no newer data|the run cannot be read)")
        page.reload()
        expect_stale(page, "(no newer data|the run cannot be read)")
    finally:
        s3.send_signal(signal.SIGCONT)
    grow(page, run, 20)
    expect_fresh(page)


def test_run_that_is_over__still_shows_a_rollback(page: Page, live: Callable[..., LiveRun]) -> None:
    rollback = next(line for line in rolled_back() if isinstance(line, ReopenedLine))
    end = healthy()[-1]
    run = live([*healthy(), replace(rollback, now_ns=100 * S, slot=200)], first_s=end.now_ns / S + 1)
    show(page, run.path)
    expect(page.locator("#progress")).to_contain_text("over · 100%")
    losses = page.inner_text("#losses")
    grow(page, run, 101)
    assert "100%" not in page.inner_text("#progress")
    assert float(page.inner_text("#losses").split()[1]) > float(losses.split()[1]) + 0.2


def test_failure_in_the_unselected_run__marks_its_button_and_the_tab(page: Page, live: Callable[..., LiveRun]) -> None:
    second = live(abandoned(), "second")
    show(page, live(healthy(), "first").path, second.path)
    expect(page).to_have_title("first – Atoll")
    second.grow_to(20)
    expect(page).to_have_title("⚠ second | first – Atoll")
    expect(page.locator("#runs button")).to_have_text(["first", "⚠ second"])
    expect(page.locator("#verdict")).to_have_class("good")


def test_page_saved_from_a_live_run__says_when__and_fetches_nothing(page: Page, live: Callable[..., LiveRun]) -> None:
    requested = []
    page.on("request", lambda request: requested.append(request.url))
    page.context.set_offline(True)
    show_saved(page, live(healthy()).path)
    expect(page.locator("#verdict")).to_have_text(re.compile(r"This page was saved on .* \d\d:\d\d:\d\d UTC, before"))
    expect(page.locator("#verdict")).to_have_class("saved")
    assert not re.search("running|left", page.inner_text("#progress"))
    assert [url for url in requested if not url.startswith("data:")] == [page.url]


def test_page_saved_from_a_finished_run__draws_every_part(page: Page, tmp_path: Path) -> None:
    first, *lines = healthy()
    show_saved(page, write_tape(tmp_path / "run", [replace(first, wall_time="2026-03-04T05:06:07+00:00"), *lines]))
    expect(page.locator("#verdict")).to_have_text("The run is over. Both learners took part.")
    expect(page.locator(".u-wrap:visible")).to_have_count(4)
    expect(page.locator("canvas")).to_have_count(4 + 2)
    expect(page.locator("#events time").last).to_have_text("Mar 4, 05:06")


# ------------------------------------------------------------ the pointer


def test_pointer__shows_a_dash_where_a_curve_has_no_value(page: Page, tmp_path: Path) -> None:
    parent = write_tape(tmp_path / "parent", healthy())
    append_eval(parent, EvalLine(slot=140, loss=1.5504, cpu_s=0.0))
    show(page, parent, write_tape(tmp_path / "fork", forked()))
    point_at(page, 100_000)
    expect(value_of(page, "parent, training")).to_have_text(re.compile(r"^\d\.\d{4}$"))
    assert value_of(page, "fork, training").inner_text() == DASH
    point_at(page, 450_000)
    expect(value_of(page, "fork, training")).not_to_have_text(DASH)
    assert value_of(page, "parent, held-out").inner_text() == DASH
    point_at(page, 560_000)
    expect(value_of(page, "parent, held-out")).to_have_text("1.5504")


def test_pointer__shows_a_dash_while_a_learner_was_gone__and_names_the_marks(page: Page, tmp_path: Path) -> None:
    show(page, write_tape(tmp_path / "run", sixteen()), fragment="axis=t&learners=1")
    point_at(page, 6)
    expect(page.locator("#loss .touched")).to_have_text("l2 left as planned")
    assert value_of(page, "l1").inner_text() == DASH != value_of(page, "l0").inner_text()
    point_at(page, 3)
    expect(page.locator("#loss .touched")).to_have_text("l1 failed or went offline")
    point_at(page, 9)
    expect(value_of(page, "l1")).not_to_have_text(DASH)
    assert value_of(page, "l2").inner_text() == DASH
    assert {"l1", "l2"} <= {drawn["text"] for drawn in drawn_texts(page)}


# ------------------------------------------------------------ use during updates


def test_zoom__survives_everything__until_a_double_click(page: Page, live: Callable[..., LiveRun]) -> None:
    run = live(healthy())
    show(page, run.path)
    point_at(page, 50_000)
    page.mouse.down()
    point_at(page, 70_000)
    grow(page, run, 10.5)  # This update arrives in the middle of the drag.
    point_at(page, 100_000)
    page.mouse.up()
    zoom = x_range(page)
    assert zoom == pytest.approx([50_000, 100_000], rel=0.1)

    for change in (
        lambda: grow(page, run, 15),
        lambda: page.locator("#smoothing").fill("0"),
        lambda: press(page, "log scale"),
        lambda: press(page, "each learner"),
        lambda: (press(page, "by time"), press(page, "by tokens")),
        lambda: page.set_viewport_size({"width": 900, "height": 1000}),
        lambda: page.emulate_media(color_scheme="dark"),
        lambda: (page.reload(), page.wait_for_function("plots.loss")),
    ):
        change()
        assert x_range(page) == x_range(page, "rate") == zoom
    page.locator("#loss .u-over").dblclick()
    assert x_range(page)[1] > 250_000


def test_update__loses_no_click__no_focus__and_no_selection(page: Page, live: Callable[..., LiveRun]) -> None:
    run = live(sixteen(), first_s=12)
    show(page, run.path, live(healthy(), "other").path)
    remedy = "start the same command again, unless atoll run is restarting it"
    page.locator("#runs button").last.focus()
    page.evaluate("""() => {
        const problem = [...document.querySelectorAll("#problems li")].find((item) => item.innerText.startsWith("l4"));
        const text = [...problem.childNodes].find((node) => node.textContent.includes("start the same"));
        getSelection().setBaseAndExtent(text, text.data.indexOf("start the same"), problem, problem.childNodes.length);
    }""")
    problems = page.inner_text("#problems")
    grow(page, run, 13)
    assert page.inner_text("#problems") != problems
    assert page.evaluate("getSelection().toString()") == remedy
    expect(page.locator("#runs button").last).to_be_focused()

    page.locator("#runs button").last.hover()
    page.mouse.down()
    grow(page, run, 14)
    page.mouse.up()
    expect(page.locator("#name")).to_have_text("other")


def test_reload__keeps_all_choices(page: Page, tmp_path: Path) -> None:
    show(page, write_tape(tmp_path / "first", healthy()), write_tape(tmp_path / "a&b #2", healthy()))
    for name in ("a&b #2", "by steps", "log scale", "each learner"):
        press(page, name)
    page.locator("#smoothing").fill("0.9")
    value_of(page, "l1").click()
    page.locator("summary").click()
    expect(page).to_have_url(re.compile("details"))
    page.reload()
    expect(page.locator(".choices [aria-pressed=true]")).to_have_text(
        ["a&b #2", "log scale", "each learner", "by steps"]
    )
    expect(page.locator("#loss [aria-pressed=false] .label")).to_have_text(["l1"])
    expect(page.locator("#smoothing")).to_have_value("0.9")
    expect(page.locator("#detail-tables")).to_be_visible()


def test_address_with_nonsense__gets_the_defaults(page: Page, tmp_path: Path) -> None:
    run = write_tape(tmp_path / "run", healthy())
    show(page, run, fragment="run=gone&axis=constructor&smoothing=7&zoom-tokens=9_1&zoom-t=Infinity&%zz")
    expect(page.locator(".choices [aria-pressed=true]")).to_have_text(["by tokens"])
    expect(page.locator("#reset")).to_be_disabled()
    expect(page.locator("#smoothing")).to_have_value("0.6")


# ------------------------------------------------------------ legibility


@pytest.mark.parametrize("axis", ["tokens", "steps", "t"])
def test_ticks__differ_at_any_zoom(page: Page, tmp_path: Path, axis: str) -> None:
    show(page, write_tape(tmp_path / "run", list(month(2, 600))), fragment=f"axis={axis}&log=1")
    for _ in range(3):
        low, high = x_range(page)
        drag(page, low + 0.8 * (high - low), low + 0.95 * (high - low))
        assert x_range(page)[0] > low
        texts = [drawn["text"] for drawn in drawn_texts(page) if not drawn["text"].startswith("l")]
        assert len(set(texts)) == len(texts) > 6


def test_sixteen_learners__have_names_and_own_colors__on_every_axis(page: Page, tmp_path: Path) -> None:
    show(page, write_tape(tmp_path / "run", sixteen()), write_tape(tmp_path / "other", healthy()))
    press(page, "each learner")
    for axis in ("by tokens", "by steps", "by time"):
        press(page, axis)
        expect(page.locator("#loss .label")).to_have_text(["training", CLOUD_NAME, *(f"l{n}" for n in range(15))])
        colors = page.evaluate("plots.loss.series.slice(1).map((series) => series.stroke())")
        assert len(set(colors)) == len(colors) == 17


@pytest.mark.parametrize("width", [390, 700, 1010])
def test_narrow_screen__has_no_overflow__and_shows_who_is_offline(
    page: Page, live: Callable[..., LiveRun], width: int
) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    runs = (live(sixteen(), CLOUD_NAME, first_s=14).path, live(healthy()).path)
    show(page, *runs, fragment="learners=1&details=1")
    expect(page.locator("#learners .state", has_text="offline").first).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.evaluate("[...document.querySelectorAll('section')].every((s) => s.scrollWidth <= s.clientWidth)")
    assert page.locator("#learners canvas").first.bounding_box()["width"] > 120


def test_labels_of_rollbacks__do_not_overlap(page: Page, tmp_path: Path) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    show(page, write_tape(tmp_path / "run", rolled_back(5)), fragment="axis=t")
    labels = [drawn for drawn in drawn_texts(page) if drawn["text"].startswith("rollback")]
    assert len(labels) >= 3
    for first, second in combinations(labels, 2):
        assert first["top"] != second["top"] or first["right"] <= second["left"] or second["right"] <= first["left"]


def test_remedy__has_a_command_to_paste(page: Page, live: Callable[..., LiveRun]) -> None:
    run = live(abandoned(), first_s=20)
    show(page, run.path)
    expect(page.locator("#verdict code")).to_have_text(f"atoll stop {run.path}")
    assert not re.search("`|RUN", page.inner_text("body"))


def test_markup_in_names_and_errors__stays_text(page: Page, live: Callable[..., LiveRun]) -> None:
    markup = "<img src=x onerror=alert(1)>"
    notice = NoticeLine(9 * S, f"</script>{markup} `{markup}` {{{{data}}}}", WASTED, ("l0",))
    show_saved(page, live([*until(healthy(), 9), notice], markup).path)
    expect(page.locator("#name")).to_have_text(markup)
    expect(page.locator("#problems")).to_have_text(notice.text.replace("`", ""))
    expect(page.locator("img")).to_have_count(0)


def test_run_that_has_not_begun__appears_when_it_does(page: Page, live: Callable[..., LiveRun]) -> None:
    run = live(healthy(), first_s=0)
    show(page, run.path)
    expect(page.locator("#verdict")).to_contain_text("Waiting for learners")
    grow(page, run, 5)
    expect(page.locator("#loss .label").first).to_have_text("training")
