"""The live view in a terminal."""

from __future__ import annotations

import time
from collections.abc import Callable

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from atoll.common.units import count, duration
from atoll.monitor.console_lines import ConsoleLines
from atoll.monitor.learner_status import LearnerStatus
from atoll.monitor.run_view import RunView
from atoll.monitor.status import ShardStatus, Status, status
from atoll.storage.tape.records import Record

REDRAW_S = 0.25
NARROW = 120
"""Width in columns below which the table has only its main columns."""
COLOURS = {
    "good": "green",
    "busy": "yellow",
    "bad": "red",
    "ready": "green",
    "idle": "yellow",
    "joining": "cyan",
    "away": "red",
    "excluded": "red",
    "ended": "dim",
    "yielded": "dim",
}
DASH = "-"


def share(value: float | None) -> str:
    """Format a share in percent."""
    return DASH if value is None else f"{100 * value:.0f}%"


def figure(value: float | None, form: str, unit: str = "") -> str:
    """Format a figure with its unit."""
    return DASH if value is None else f"{value:{form}}{unit}"


def draw(now: Status, width: int) -> RenderableType:
    """Render the status for a terminal of `width` columns."""
    parts: list[RenderableType] = [_head(now), _bar(now, width), _learners(now.learners, width)]
    if now.received_gb_per_hour is not None:
        traffic = f"{now.received_gb_per_hour:,.2f} GB/h in, {now.sent_gb_per_hour:,.2f} GB/h out"
        uploads = "" if now.upload_bits is None else f"{now.upload_bits:.2g}-bit uploads, "
        parts.append(Text(f"syncer traffic: {traffic}; {uploads}{now.exchange}", style="dim"))
    if now.checkpoint_age_s is not None:
        restarts = f"; {count(now.syncer_restarts, 'syncer restart')}" if now.syncer_restarts else ""
        parts.append(Text(f"last checkpoint: {duration(now.checkpoint_age_s)} ago{restarts}", style="dim"))
    if now.standby is not None:
        parts.append(Text(f"standby: {'waiting' if now.standby else 'none'}", style="dim"))
    if now.shards:
        parts.append(Text(f"shards: {', '.join(map(_shard, now.shards))}", style="dim"))
    parts += [Text(f"! {warning}", style="yellow") for warning in now.warnings]
    return Group(*parts)


def _shard(row: ShardStatus) -> str:
    away = "" if row.away_s is None else f", offline for {duration(row.away_s)}"
    return f"{row.shard} ({share(row.share)} of the bytes{away})"


def _head(now: Status) -> Text:
    text = Text(no_wrap=False)
    text.append(f"{now.headline}\n", style=f"bold {COLOURS.get(now.level, '')}")
    text.append(f"{now.run_id or 'run'}  {now.mode}  {now.phase}")
    text.append(f"  {now.data} data" if now.data else "")
    evaluated = "" if now.evaluated is None else f" (held-out {now.evaluated:.3f} at {share(now.evaluated_at)})"
    figures = (
        f"\n{now.tokens:,} tokens at {figure(now.tokens_per_s, ',.0f')}/s  loss {figure(now.loss, '.3f')}{evaluated}  "
        f"work merged {share(now.kept)}  participation {share(now.participation)}"
    )
    text.append(figures)
    return text


def _bar(now: Status, width: int) -> RenderableType:
    row = Table.grid(padding=(0, 1))
    row.add_row(
        ProgressBar(total=1.0, completed=now.progress, width=max(10, min(40, width // 3))),
        now.position,
        f"{duration(now.elapsed_s)} elapsed",
        f"{duration(now.left_s)} left" if now.left_s is not None else "",
    )
    return row


def _learners(rows: list[LearnerStatus], width: int) -> Table:
    wide = width >= NARROW
    table = Table(box=None, pad_edge=False, header_style="dim", expand=wide)
    for name in ("learner", "state", "per step", "tokens/s", "took part", "tokens", "weight", "cosine"):
        table.add_column(name, justify="left" if name in ("learner", "state") else "right", no_wrap=True)
    if wide:
        for name in ("steps/merge", "for", "lag", "sessions"):
            table.add_column(name, justify="right", no_wrap=True)
        table.add_column("last contribution", no_wrap=True, overflow="ellipsis", ratio=1)
    for row in rows:
        cells: list[RenderableType] = [
            Text(row.name),
            Text(row.state, style=COLOURS.get(row.state, "")),
            figure(None if row.step_s is None else 1000 * row.step_s, ",.0f", " ms"),
            figure(row.tokens_per_s, ",.0f"),
            share(row.merged),
            share(row.token_share),
            share(row.weight_share),
            figure(row.similarity, ".2f"),
        ]
        if wide:
            last = row.last_outcome if row.state == "ready" else row.reason
            cells.append(figure(row.merge_steps, ",.0f"))
            cells += [duration(row.since_s), figure(row.lag_slots, "d"), str(row.sessions), Text(last)]
        table.add_row(*cells)
    return table


class LiveView:
    """Live status of a run, with events printed above it. Feed it tape lines in order."""

    def __init__(self, console: Console | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self.console = console or Console()
        self._lines = ConsoleLines(intervals=False)
        self._clock = clock
        self._drawn_s = -REDRAW_S
        self._live = Live(console=self.console, auto_refresh=False, transient=False)

    @property
    def view(self) -> RunView:
        return self._lines.view

    def __enter__(self) -> LiveView:
        self._live.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._redraw()
        self._live.stop()

    def feed(self, line: Record) -> None:
        """Process one line; redraws at most every REDRAW_S seconds."""
        for text in self._lines.feed(line):
            self.show(text)
        if self._clock() >= self._drawn_s + REDRAW_S:
            self._redraw()

    def show(self, text: str) -> None:
        """Print a line above the status. The terminal wraps it, so that a command can be copied whole."""
        self._live.console.print(Text(text), soft_wrap=True)

    def _redraw(self) -> None:
        self._drawn_s = self._clock()
        picture = draw(status(self.view), self.console.width)
        self._live.update(picture, refresh=True)
