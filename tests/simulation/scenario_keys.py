"""The keys of a scenario file.

Times are in milliseconds and exact: a file is read with decimals, so `at_ms = 1234.000001` is 1,234,000,001 ns and is
written back as it was. Parts of a nanosecond are cut off.
"""

from __future__ import annotations

from dataclasses import dataclass
from decimal import Decimal
from math import inf, isfinite
from typing import Any

from atoll.errors import ConfigError, literal, shown
from atoll.protocol.config import SHARDS_MAX
from atoll.simulator.specs import MS
from tests.simulation.plan import FAULTS, WHENS

TIME_MS_MAX = 10**12
"""Some 31 years."""
WHOLE_MAX = 2**63 - 1
TAKES = {
    "ms": "milliseconds",
    "whole": "a whole number",
    "number": "a finite number",
    "rate": "a finite number",
    "text": "text in quotes",
    "flag": "true or false",
}


@dataclass(frozen=True, slots=True)
class Key:
    """One key of a table. `field`: of the dataclass that the table becomes; empty: of none."""

    name: str
    field: str
    takes: str
    text: str
    low: float = 0
    high: float = inf
    high_is_out: bool = False
    needed: bool = False

    def read(self, value: Any, where: str) -> Any:
        """The field's value. ConfigError names `where`, the key, the value and what it must be."""
        if not self._fits(value):
            raise ConfigError(f"{where}: {self.name}={shown(value)} must be {TAKES[self.takes]}")
        if self.takes in ("text", "flag"):
            return value
        high = min(self.high, TIME_MS_MAX if self.takes == "ms" else self.high, WHOLE_MAX if self._whole else inf)
        if value < self.low or value > high or (self.high_is_out and value == high):
            raise ConfigError(f"{where}: {self.name}={shown(value)} must be {self._range(high)}")
        if self.takes == "rate" and 0 < value < 1:
            raise ConfigError(f"{where}: {self.name}={shown(value)} must be 0 (no limit) or at least 1")
        if self.takes == "ms":
            return int(value * MS)
        return value if self._whole else float(value)

    @property
    def _whole(self) -> bool:
        return self.takes == "whole"

    def _fits(self, value: Any) -> bool:
        if self.takes == "flag":
            return isinstance(value, bool)
        if self.takes == "text":
            return isinstance(value, str)
        if isinstance(value, bool) or not isinstance(value, int | Decimal):
            return False
        return isinstance(value, int) or (not self._whole and value.is_finite() and isfinite(float(value)))

    def _range(self, high: float) -> str:
        least = f"{self.low:.6f}".rstrip("0").rstrip(".")
        if high == inf:
            return f"{least} or more"
        limit = f"{high:g}" if high < TIME_MS_MAX else f"{int(high)}"
        return f"at least {least} and {'below' if self.high_is_out else 'at most'} {limit}"

    def write(self, value: Any) -> str:
        """`value` of the field as it stands in a file."""
        if self.takes == "ms":
            return milliseconds(value)
        return literal(value)


def milliseconds(time_ns: int) -> str:
    """Exact, without zeros at the end."""
    whole, rest = divmod(time_ns, MS)
    return f"{whole}.{rest:06d}".rstrip("0") if rest else str(whole)


TOP = (
    Key("seed", "seed", "whole", "seed of the run: jitter, which contributions are bad"),
    Key(
        "fragment_values", "fragment_values", "whole", "values in a fragment; 2 bytes each on the wire with bf16", low=1
    ),
    Key("dataset_rows", "dataset_rows", "whole", "length of the data set that learners share; 0: each has its own"),
    Key("lossy", "lossy", "flag", "whether messages in flight are lost when a control connection breaks"),
    Key("linger_ms", "linger_ns", "ms", "how much later than the learner the syncer notices a broken connection"),
    Key(
        "norms_rise",
        "norms_rise",
        "number",
        "factor of all norms in the second half of the run; below 1 some burst as before; 0: none",
    ),
    Key("bad_share", "bad_share", "number", "share of contributions that arrive damaged, not finite or huge", high=1),
    Key("merge_ms", "merge_ns", "ms", "duration of a merge; checking a contribution takes half of it"),
    Key("commit_ms", "commit_ns", "ms", "duration of a commit"),
    Key("learners_max", "learners_max", "whole", "number of sessions that the syncer accepts; 0: its default"),
    Key("memory", "memory", "whole", "number of contributions that fit into the syncer's memory; 0: all"),
    Key("shards", "shards", "whole", "number of processes that store the run's bytes", low=1, high=SHARDS_MAX),
    Key("shard_link_ms", "shard_link_ns", "ms", "latency between the syncer and its shards, if there are several"),
    Key("heal_at_ms", "heal_at_ns", "ms", "time from which nothing breaks and one learner stays alive; 0: never"),
    Key("limit_ms", "limit_ns", "ms", "time at which a run that is not over fails as liveness", low=1),
)

LEARNER = (
    Key("name", "name", "text", "its name. Default: l0, l1, ... With `count`, numbers follow it: fast0, fast1, ..."),
    Key("count", "", "whole", "number of equal learners", low=1, high=4096),
    Key("step_ms", "step_ns", "ms", "length of a training step", low=0.000_001),
    Key("jitter", "jitter", "number", "largest deviation of a step, as a share of it", high=1, high_is_out=True),
    Key("tail", "tail", "number", "share of steps that take 8 times as long", high=1),
    Key("tokens", "tokens", "whole", "tokens per step", low=1),
    Key("private", "private", "flag", "whether it declares private data"),
    Key("batches", "batches", "whole", "length of its loader, for epochs"),
    Key("data_weight", "data_weight", "number", "weight of its private data; 0: not given"),
    Key("latency_ms", "latency_ns", "ms", "latency of its link, one way"),
    Key("copy_ms", "copy_ns", "ms", "duration of a copy between its model and its buffers"),
    Key("up_bytes_per_s", "up_bytes_per_s", "rate", "rate of its link to the syncer; 0: no limit"),
    Key("down_bytes_per_s", "down_bytes_per_s", "rate", "rate of its link from the syncer; 0: no limit"),
    Key("site", "site", "text", "name of the [[site]] whose link it shares"),
    Key("joins_at_ms", "joins_at_ns", "ms", "time at which it starts"),
)

SITE = (
    Key("name", "name", "text", "name that learners refer to", needed=True),
    Key("up_bytes_per_s", "up_bytes_per_s", "rate", "shared by its learners, to the syncer; 0: no limit"),
    Key("down_bytes_per_s", "down_bytes_per_s", "rate", "shared by its learners, from the syncer; 0: no limit"),
)

FAULT = (
    Key("kind", "kind", "text", f"what goes wrong, one of {', '.join(FAULTS)}", needed=True),
    Key("at_ms", "at_ns", "ms", "time at which it begins", needed=True),
    Key("for_ms", "for_ns", "ms", "its duration"),
    Key("learner", "learner", "text", "the affected learner; omit it for faults of the syncer"),
    Key("factor", "factor", "number", "how much slower, or which variant", low=1),
    Key("when", "when", "text", f"begins when, from at_ms on, a slot or the run is first {', '.join(WHENS)}"),
)

LASTING = frozenset(FAULTS) - {"crash", "terminate", "join", "same name", "stranger", "rogue", "stop", "set"}
"""Faults that do nothing without for_ms."""
