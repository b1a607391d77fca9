"""Measures the processes of a real run, and compares them with what the rehearsal predicts."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil

from atoll.agent.transfer.client import shards_by_process
from atoll.common.host.cores import usable_cores
from atoll.method.bands import estimate_band_cost
from atoll.protocol.config import RunConfig
from atoll.protocol.site_link.shared_memory import plan_of
from atoll.storage.directory.run_directory import read_layout, read_settings
from atoll.storage.tape.files import read_tape
from atoll.storage.tape.records import CheckpointLine, GrantLine, Record, RecoveredLine, SeedLine, SlotLine
from atoll.syncer.machine.lifecycle.checkpoints import STATE_BYTES
from atoll.syncer.memory_budget import MODEL_BYTES, needed_memory_bytes
from atoll.syncer.persistence.bootstrap import present_plan
from atoll.syncer.workers.placement import Placement
from atoll.tensors.bits import PLAIN
from benchmarks.conditions import model_bytes
from benchmarks.speed.processes import family
from benchmarks.speed.rehearsal.costs import Costs


class Usage:
    """The peak memory and the CPU time of the processes, summed by site and role."""

    def __init__(self) -> None:
        self.memory_bytes = Counter[str]()
        self.total_bytes = 0
        """The peak of all processes together."""
        self._current_bytes = Counter[str]()
        self._cpu_s_by_pid: dict[str, dict[int, float]] = defaultdict(dict)

    def sample(self, name: str, root: psutil.Process) -> None:
        """Add the processes below `root`. Shared memory counts once, in equal parts for the processes that map it."""
        memory_bytes = Counter[str]()
        for process in family(root):
            with contextlib.suppress(psutil.Error):
                role = _role(" ".join(process.cmdline()))
                if role:
                    key = f"{name} {role}".strip()
                    memory_bytes[key] += process.memory_full_info().pss
                    self._cpu_s_by_pid[key][process.pid] = sum(process.cpu_times()[:2])
        self.memory_bytes |= memory_bytes
        self._current_bytes[name] = memory_bytes.total()
        self.total_bytes = max(self.total_bytes, self._current_bytes.total())

    def cpu_s(self, key: str) -> float:
        return sum(self._cpu_s_by_pid[key].values())


def _role(command: str) -> str:
    roles = {
        "atoll.agent": "agent",
        "atoll syncer": "syncer",
        "atoll.syncer": "syncer",
        "atoll run": "launcher",
        "keeper": "",
        "billion_site": "script",
    }
    return next((role for part, role in roles.items() if part in command), "")


class Prediction:
    """The rehearsal's formulas, applied to the merges, joins and checkpoints on a run's tape."""

    def __init__(self, run: Path, costs: Costs) -> None:
        layout = read_layout(run)
        assert layout is not None
        self._layout = layout
        self._costs = costs
        self._config = RunConfig.from_dict(read_settings(run))
        self._sites = present_plan(run).sites
        self.cpu_ns: dict[str, float] = defaultdict(float)
        self._placement = Placement(self._config.shards, usable_cores())
        self.cpu_ns["syncer"] = costs.start_ns * (1 + len(self._placement.workers))
        self._online: set[str] = set()
        for entry in read_tape(run / "tape"):
            self._add(entry.record)
        for name in self._online:  # The last updates are in fp32, and so twice as large.
            self._add_transfer(name, layout.size, PLAIN)
        self.cpu_ns["syncer"] += costs.file_ns * MODEL_BYTES * layout.size
        if self._placement.workers:  # To write the model, the syncer downloads it from its workers, in fp32.
            self.cpu_ns["syncer"] += layout.size * (costs.plain.agent_ns + costs.plain.shard_ns)
            self.cpu_ns["syncer"] += layout.size * MODEL_BYTES * costs.relay_ns

    def _add(self, line: Record | None) -> None:
        match line:
            case GrantLine():  # A learner uploads or downloads the whole model when it joins.
                self._online.add(line.session.name)
                processes = 1 + len(shards_by_process(self._layout.size, self._config.shards, usable_cores()))
                self.cpu_ns[f"{line.session.name} agent"] += processes * self._costs.start_ns
                self._add_transfer(line.session.name, self._layout.size, PLAIN)
            case SeedLine() | CheckpointLine() if line.checkpoint is not None:
                self.cpu_ns["syncer"] += self._costs.file_ns * line.checkpoint.size_bytes
            case RecoveredLine():
                self._add_recovery(line)
            case SlotLine() if line.merged:
                self._add_merge(line)

    def _add_merge(self, line: SlotLine) -> None:
        costs = self._costs
        values = self._layout.fragment_sizes[line.fragment]
        self._online = {work.id.session.name for work in line.merged}
        for work in line.merged:
            self._add_transfer(work.id.session.name, values, PLAIN if work.wire_bytes >= 2 * values else 4)
            self._add_transfer(work.id.session.name, values, line.bits)
        self.cpu_ns["syncer"] += values * costs.merge_per_value_ns(len(line.merged), line.bits)
        self.cpu_ns["syncer"] += costs.work_ns * estimate_band_cost(self._layout, line.band_rows).per_merge

    def _add_recovery(self, line: RecoveredLine) -> None:
        values = self._layout.fragment_sizes[line.fragment]
        self.cpu_ns["syncer"] += self._costs.file_ns * STATE_BYTES * values
        if line.learner:
            self._add_transfer(line.learner, values, PLAIN)

    def _add_transfer(self, name: str, values: int, bits: int) -> None:
        """Add a transfer in one direction."""
        transfer = self._costs.transfer(bits)
        self.cpu_ns[f"{name} agent"] += values * transfer.agent_ns / 2
        self.cpu_ns["syncer"] += values * transfer.shard_ns / 2
        self.cpu_ns["syncer"] += values * bits / 8 * self._costs.relay_ns

    def memory_bytes(self, process: str) -> float:
        """Return the peak memory of a process, or 0 if the rehearsal does not predict it."""
        layout = self._layout
        if process == "syncer":
            return needed_memory_bytes(self._config, layout, self._sites, self._placement, None)
        # An agent and its learner each keep a copy of the model in bf16, and count half of their shared memory.
        atoll_bytes = model_bytes(layout, PLAIN) + plan_of(layout, self._config).total_bytes / 2
        return atoll_bytes if process.endswith("agent") else 0


def rows(usage: Usage, prediction: Prediction) -> Iterator[dict[str, object]]:
    """Yield each process beside its prediction."""
    for name, size_bytes in sorted(usage.memory_bytes.items()):
        expected_bytes = prediction.memory_bytes(name)
        expected_ns = prediction.cpu_ns[name]
        yield {
            "Process": name,
            "Peak memory, GB": f"{size_bytes / 1e9:.2f}",
            "Predicted GB": f"{expected_bytes / 1e9:.2f}" if expected_bytes else "",
            "CPU seconds": f"{usage.cpu_s(name):.0f}",
            "Predicted seconds": f"{expected_ns / 1e9:.0f}" if expected_ns else "",
        }
