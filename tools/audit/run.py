"""A finished run, as its files describe it."""

from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from tools.audit.checks import NotAuditableError, require
from tools.audit.files import Line, range_ends, read_shards, read_tape

LENGTH_UNITS = ("steps", "tokens", "epochs")
SCHEMAS = (17, 18)
PAYLOAD_DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}

Session = tuple[str, int]
"""A learner's name and generation."""


def session_of(line: Line) -> Session:
    """Return the session that a line is about, or that has sent a contribution."""
    name, generation = line["session"] if "session" in line else line["id"][0]
    return name, generation


def contribution_key(contribution: Line) -> tuple[str, int, int]:
    """Return a contribution's session and sequence number."""
    return (*session_of(contribution), contribution["id"][2])


class Run:
    """The tape and the settings of a run.

    Raises:
        NotAuditableError: The run has not finished, has merged nothing, or has several stages.
        DiffersError: The tape is incomplete.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.heads, self.lines = read_tape(directory / "tape")
        require([line["i"] for line in self.lines] == list(range(len(self.lines))), "lines of the tape are missing")
        first = self.lines[0]
        is_known = first["kind"] == "runline" and self.heads[-1]["schema"] in SCHEMAS
        require(is_known, f"the tape does not begin a run, in one of the schemas {SCHEMAS}")
        if self.of_kind("stageline") or any(line.get("stage") for line in self.of_kind("reopenedline")):
            raise NotAuditableError("the audit cannot follow a new recipe, a fork or an adopted checkpoint")
        self.plan: Line = first["plan"]
        self.method_settings: dict[str, Any] = first["settings"]
        """The settings that run.toml has too."""
        length = dict(zip(LENGTH_UNITS, self.plan["length"], strict=True))
        self.settings = self.method_settings | length
        """The settings and the length with which the run began."""
        self.fragment_count: int = self.settings["fragments"]
        self.slot_steps: int = self.settings["interval"] // self.fragment_count
        self.payload_dtype = PAYLOAD_DTYPES[self.settings["payload"]]
        self.layouts = first["layout"]
        """This list and the next two have one entry per fragment."""
        self.matrices = first["matrices"]
        self.parameter_counts: list[int] = first["fragment_sizes"]
        self.final_round = self._find_final_round()
        """The line at which the final round begins."""
        self.regular_slots = {line["slot"] for line in self.of_kind("quorumline")}
        """All slots but those of a final round, which have no quorum."""
        self.changes = [line for line in self.of_kind("settingsline") if not line["refused"]]
        self.session_ends = {session_of(line): line for line in self.of_kind("sessionendline")}

    def _find_final_round(self) -> Line:
        is_over = any(line["phase"] == "over" for line in self.of_kind("phaseline"))
        if is_over and not self.of_kind("startline"):
            raise NotAuditableError("it was stopped before its first slot, and nothing was merged")
        reopened = [line["i"] for line in self.of_kind("reopenedline")]
        draining = [line for line in self.lines[max(reopened, default=0) :] if line.get("phase") == "draining"]
        if not draining and (reopened or not (self.directory / "summary.json").exists()):
            raise NotAuditableError("the run broke off, or goes on: only one that came to its finish can be audited")
        require(draining, "the run did not come to its finish")
        return draining[0]

    @cached_property
    def range_ends(self) -> list[list[int]]:
        """The ends of the ranges in each fragment."""
        fragments = zip(self.layouts, self.parameter_counts, strict=True)
        return [range_ends([size for _, size, _ in layout], count) for layout, count in fragments]

    def of_kind(self, kind: str) -> list[Line]:
        return [line for line in self.lines if line["kind"] == kind]

    def settings_at(self, slot: int) -> dict[str, Any]:
        """Return the settings under which a slot began, with an operator's changes."""
        settings = dict(self.settings)
        for line in self.changes:
            if line["slot"] <= slot:
                settings.update(line["changes"])
        return settings

    @property
    def first_batch_tokens(self) -> float:
        """The run's batch until a learner has set it."""
        return self.plan["batch_tokens"] / self.plan["sites"]

    def read_kept(self, slot: int, stem: str, kind: str) -> tuple[dict[str, Tensor], Line]:
        """Return the tensors and the header of something that `--keep-contributions` has kept of a slot."""
        fragment = slot % self.fragment_count
        paths = sorted((self.directory / f"contributions/slot-{slot:08d}").glob(f"{stem}.*"))
        return read_shards(paths, kind, self.parameter_counts[fragment], self.range_ends[fragment][-1])
