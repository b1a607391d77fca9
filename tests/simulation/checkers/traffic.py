"""Bits and interval change only as R36 allows, and the run keeps its length."""

from __future__ import annotations

from typing import TYPE_CHECKING

from atoll.method.weighting import APART_STEPS
from atoll.protocol.config import length_in, with_changes
from atoll.storage.tape.records import QuorumLine, Record, SettingsLine, SlotLine, TrafficLine

if TYPE_CHECKING:
    from tests.simulation.world import World


class Traffic:
    """Follows the tape."""

    def __init__(self, world: World) -> None:
        self._config = world.config
        self._length = world.length
        self.stretch = 1
        self._bits = 16 if world.config.locked else max(2, world.config.bits or 16)
        self._covered = self._stretch_slot = self._bits_slot = 0
        self._dropped = 0
        self._over = False
        self._band_rows = {world.config.first_band_rows}
        self.of_slot: dict[int, tuple[int, int]] = {}
        """Stretch and bits of each regular slot."""

    @property
    def _slots(self) -> int:
        return self._config.slots_in(self._length)

    @property
    def open_stretch(self) -> int:
        left = 1 if self._over else self._slots - self._covered
        return left if left < 2 * self.stretch else self.stretch

    def read(self, record: Record) -> None:
        match record:
            case TrafficLine():
                self._changed(record)
            case SettingsLine() if not record.refused:
                self._config = with_changes(self._config, record.changes)
                if record.progress is not None:
                    self._length = length_in(record.changes)
            case QuorumLine():
                stretch = self.open_stretch if record.needed else 1
                assert record.stretch == stretch, f"slot {record.slot} is {record.stretch} times as long"
                self.of_slot[record.slot] = record.stretch, self._bits
                self._count_slots(record)
                self._over = record.progress == 1
                assert not self._length.steps or record.progress == self._covered / self._slots
            case SlotLine() if record.merged:
                assert record.bits == (16 if record.exact else self.of_slot[record.slot][1]), f"bits of {record.slot}"
                assert record.band_rows in self._band_rows, "the tape has announced the width"

    def _count_slots(self, line: QuorumLine) -> None:
        """All slots count toward a length in steps, except a part of an outage whose work is dropped (R43)."""
        slots = line.steps // self._config.slot_steps - self._dropped
        new_slots = slots - self._covered
        if self._length.steps and (new_slots - line.stretch) * self._config.slot_steps >= APART_STEPS:
            kept = round(line.progress * self._slots) - self._covered
            assert 1 <= kept <= new_slots, f"{kept} of the outage's {new_slots} slots count"
            self._dropped += new_slots - kept
            new_slots = kept
        self._covered += new_slots

    def _changed(self, line: TrafficLine) -> None:
        config = self._config
        assert bool(line.stretch_reason) == (line.stretch > 1)
        assert line.band_rows == config.first_band_rows if config.locked else line.band_rows <= config.band_rows
        self._band_rows.add(line.band_rows)
        assert 1 <= line.stretch <= config.stretch_max, "an explicit interval wins"
        if line.stretch != self.stretch:
            rounds = 1 if line.stretch > self.stretch else 2
            if line.slot <= config.fragments and line.stretch == config.usual_stretch:
                rounds = 0
            assert line.slot >= self._stretch_slot + rounds * config.fragments, "the interval oscillates"
            self.stretch = line.stretch
            self._stretch_slot = line.slot
        if line.bits != self._bits:
            assert (config.bits, config.apply, config.mode) == (0, "rebase", "decoupled"), "explicit settings win"
            assert 2 <= line.bits < self._bits or line.slot >= self._bits_slot + 2 * config.fragments, "bits oscillate"
            self._bits = line.bits
            self._bits_slot = line.slot
