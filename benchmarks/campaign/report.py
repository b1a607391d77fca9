"""The campaign's table and picture."""

from __future__ import annotations

from typing import TYPE_CHECKING

from benchmarks.campaign.plan import Branch
from benchmarks.campaign.records import PREEMPTIONS, Event, Point, Result, final_loss
from benchmarks.charts import new_figure

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MILLION = 1e6


def table(result: Result) -> str:
    """Return the figures of both branches, in Markdown."""
    main, cooldown = (_column(result, branch) for branch in Branch)
    rows = [f"| {name} | {main[name]} | {cooldown[name]} |" for name in main]
    return "\n".join(["| | Main branch | Cooldown |", "|---|---|---|", *rows])


def _column(result: Result, branch: Branch) -> dict[str, str]:
    counts = result.history.counts[branch]
    repeats = counts.repeats
    lost_tokens = counts.computed_tokens - counts.trained_tokens - counts.killed_tokens
    return {
        "Held-out loss, plain torchtitan": f"{final_loss(result.plain, branch):.3f}",
        "Held-out loss, Atoll": f"{final_loss(result.atoll, branch):.3f}",
        "Gap": f"{result.gap(branch):+.1%}",
        "Trained tokens, as a share of the recipe": f"{counts.trained_tokens / counts.recipe_tokens:.1%}",
        "Further tokens that were rolled back": f"{result.history.rolled_back_tokens / counts.recipe_tokens:.1%}",
        "Further tokens that kills lost": f"{counts.killed_tokens / counts.recipe_tokens:.1%}",
        "Further tokens that were not merged": f"{lost_tokens / counts.recipe_tokens:.1%}",
        "Documents read again after kills": f"{repeats.after_kills / repeats.documents:.1%}",
        "Other documents read again": f"{repeats.others / repeats.documents:.1%}",
    }


def draw(result: Result) -> Figure:
    """Plot the held-out loss over tokens, with the events."""
    minutes = result.history.elapsed_s / 60
    figure = new_figure(f"Three unequal sites pretrain a Llama for {minutes:.0f} minutes", 4.2)
    axes = figure.subplots()
    _draw_branches(axes, result.plain, "plain torchtitan, no faults", "0.45")
    _draw_branches(axes, result.atoll, "Atoll", "C0")
    axes.plot([], [], "--", color="black", linewidth=1, label="forked cooldown")
    _draw_events(axes, result.history.events)
    axes.set(xlabel="tokens in the model (millions)", ylabel="held-out loss")
    lowest = min(point.loss for point in result.plain + result.atoll)
    axes.set_ylim(0.96 * lowest, 1.4 * lowest)  # The first losses would flatten the rest.
    axes.set_xlim(left=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(loc="upper right", frameon=False)
    return figure


def _draw_branches(axes: Axes, curve: list[Point], name: str, color: str) -> None:
    for branch, style, label in ((Branch.MAIN, "-", name), (Branch.COOLDOWN, "--", None)):
        tokens = [point.tokens / MILLION for point in curve if point.branch is branch]
        losses = [point.loss for point in curve if point.branch is branch]
        axes.plot(tokens, losses, style, color=color, label=label, marker="o", markevery=[-1], markersize=4)


def _draw_events(axes: Axes, events: list[Event]) -> None:
    at_height = axes.get_xaxis_transform()
    preemptions = [event.tokens / MILLION for event in events if event.kind in PREEMPTIONS]
    heights = [0.03] * len(preemptions)
    axes.plot(preemptions, heights, "x", color="C3", transform=at_height, label="a site is preempted")
    for event in events:
        if event.kind not in PREEMPTIONS:
            tokens = event.tokens / MILLION
            axes.axvline(tokens, color="0.85", linewidth=1, zorder=0)
            label = event.kind.replace(" ", "\n")
            axes.annotate(label, (tokens, 1), (0, 2), at_height, "offset points", ha="center", va="bottom", fontsize=8)
