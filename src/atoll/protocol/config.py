"""The settings of a run, which the syncer sends to every learner.

The letters are those of the Decoupled DiLoCo paper: M learners, a quorum of K, P fragments, and an interval of H steps
between two merges of the same fragment.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from math import ceil, inf
from typing import Any, NamedTuple

from atoll.common.limits import COUNT_MAX, FRAGMENTS_MAX, NAME_PATTERN, NAME_RULE
from atoll.common.options import setting
from atoll.errors import ConfigError
from atoll.method.bands import BAND_ROWS, FIRST_ROWS, UNTIMED_ROWS_MAX
from atoll.method.outer_step import AUTO_RATE
from atoll.method.rules import MERGE_RULES
from atoll.tensors.bits import BITS, PLAIN, UPDATE_BITS_MIN
from atoll.tensors.layout import BUFFER, FROZEN, Layout, TensorSpec, make_layout

MODES = ("decoupled", "streaming", "diloco")
APPLY_MODES = ("overwrite", "rebase")
PAYLOADS = ("bf16", "fp32")
WEIGHTINGS = ("auto", "paper")
SWITCH = ("off", "on")
"""The user's words for 0 and 1, in this order."""
CHOICES = {
    "merge": tuple(MERGE_RULES),
    "weighting": WEIGHTINGS,
    "apply": APPLY_MODES,
    "payload": PAYLOADS,
    "frozen": ("average", "base"),
}
INTERVAL = 24
"""Default number of steps between two merges of the same fragment."""
STRETCH_MAX = 16
"""Limit on the factor by which slow links lengthen the default interval."""
INTERVAL_MAX = STRETCH_MAX * INTERVAL
LR_SCALE_MIN = 0.001
LEARNERS_MAX = 4096
SHARDS_MAX = 1024
STEPS_MAX = 10**12
EPOCHS_MAX = 10**9
EPOCH_DECIMALS = 9
"""Decimals to which epochs are rounded, so that the fractions of all batches add up to a whole number."""
SEED_MAX = 2**63 - 1
SECOND_NS = 1_000_000_000
WAIT_MAX_NS = 366 * 86_400 * SECOND_NS
CHECKPOINT_MINUTES_MAX = 1440
OUTER_LR_MAX = 100.0
"""Limit far above useful values (about 1). It catches a typing error that would spoil the model at the first merge."""
INBOXES = 4
INBOXES_MIN = 2
"""One update can arrive while another is applied."""
INBOXES_BYTES = 128 * 2**20
"""If fragments are small, a learner gets more inboxes than it needs, up to this total size."""
COMPARABLE_INTERVALS = 4
"""The norms of contributions are compared only if they span at most this many intervals."""
SYNCER_WAIT_NS = 24 * 3600 * SECOND_NS
"""How long a learner trains on without a syncer, unless its own steps reach the end of the run first."""
LAST_UPLOAD_NS = 15 * 60 * SECOND_NS
"""Time limit for an agent's last upload, after its learner has given a borrowed machine back to its owner."""


def check_choice(name: str, value: str, known: tuple[str, ...]) -> str:
    """Return `value` if it is one of `known`. Raises ConfigError, which lists them."""
    if value not in known:
        raise ConfigError(f"{name}={value!r} is unknown; choose one of {', '.join(known)}")
    return value


def check_between(name: str, value: float, least: int, most: int) -> None:
    """Raise ConfigError unless least <= value <= most."""
    if not least <= value <= most:
        raise ConfigError(f"{name}={value} must be between {least} and {most}")


def explicit_fields(options: Any, kind: type) -> dict[str, Any]:
    """Return the fields of dataclass `kind` that `options` sets, which are those that are not None."""
    values = {field.name: getattr(options, field.name) for field in fields(kind)}
    return {name: value for name, value in values.items() if value is not None}


class Length(NamedTuple):
    """[steps, tokens, epochs]: the length of a run. At most one is above 0."""

    steps: int = 0
    tokens: int = 0
    epochs: float = 0.0

    def __str__(self) -> str:
        phrases = []
        for unit, value in self._asdict().items():
            if value:
                noun = unit.removesuffix("s") if value == 1 else unit
                phrases.append(f"{round(value, 3):,.16g} {noun}")
        return " and ".join(phrases)

    @property
    def unit(self) -> str:
        """Name of the field that is set."""
        return self._fields[self.index(max(self))]

    @property
    def amount(self) -> float:
        """Value of the field that is set, or 0 if there is none."""
        return max(self)

    def check(self) -> None:
        """Raise ConfigError if several fields are set, or one is out of range."""
        length_of(**{unit: value for unit, value in self._asdict().items() if value})

    def in_steps(self, step_tokens: float, step_epochs: float) -> float:
        """Convert this length to steps, given the whole fleet's work in one step. Returns inf if that is 0."""
        if self.tokens:
            per_step = step_tokens
        elif self.epochs:
            per_step = step_epochs
        else:
            per_step = 1
        return self.amount / per_step if per_step else inf

    def rescaled(self, progress: float, length: Length) -> float:
        """Convert progress toward this length to progress toward another one of the same unit."""
        return progress if length == self else progress * self.amount / length.amount


NO_LENGTH = Length()


def length_of(steps: Any = None, tokens: Any = None, epochs: Any = None) -> Length:
    """Return the length that a user gave; NO_LENGTH if all are None. Raises ConfigError."""
    arguments = {"steps": steps, "tokens": tokens, "epochs": epochs}
    given = {unit: value for unit, value in arguments.items() if value is not None}
    if len(given) > 1:
        both = " and ".join(f"{unit}={value}".removesuffix(".0") for unit, value in given.items())
        raise ConfigError(f"{both} both set the run's length; give only one")
    for unit, value in given.items():
        _check_length(unit, value)
    return Length(int(steps or 0), round(float(tokens or 0)), float(epochs or 0))


def _check_length(unit: str, value: Any) -> None:
    if isinstance(value, bool) or not hasattr(value, "__float__"):
        raise ConfigError(f"{unit}={value!r:.60} must be a number")
    if unit != "epochs":
        check_between(unit, value, 1, STEPS_MAX if unit == "steps" else COUNT_MAX)
    elif not 0 < value <= EPOCHS_MAX:
        raise ConfigError(f"{unit}={value} must be above 0 and at most {EPOCHS_MAX}")


@dataclass(frozen=True, kw_only=True)
class Method:
    """How work is merged and saved. Users give each field to `atoll run` or `atoll syncer` as `--set NAME=VALUE`.

    None means that Atoll decides: `RunConfig` has the defaults, and run.toml the result.
    """

    mode: str = setting(
        "decoupled waits for nobody; streaming and diloco wait for all learners.", "decoupled", choices=MODES
    )
    quorum: int | None = setting(
        "K: number of learners that a merge needs. Default: half of those that keep up with the fastest."
    )
    fragments: int | None = setting(
        "P: parts of the model, merged in turn. Default: 1 for diloco, otherwise a number that splits the model evenly."
    )
    interval: int | None = setting(
        "H: learner steps between two merges of the same fragment. A multiple of P. Default: 24; shorter in short "
        "runs, and longer while the links need it."
    )
    overlap: int | None = setting("tau: steps that a transfer may take. Always 0 for diloco.")
    merge: str | None = setting(
        "Merge rule and outer step. orthogonalize suits pretraining; catch-up reproduces the script's own result; rda "
        "is the paper's rule; average is the plain mean of the models. Default: orthogonalize for private data and "
        "for whatever may pretrain a language model, otherwise catch-up (streaming, diloco: rda).",
        choices=CHOICES["merge"],
    )
    weighting: str | None = setting(
        "auto weights learners by their throughput, or by their data if it is private; paper uses tokens times "
        "tokens per step.",
        choices=WEIGHTINGS,
    )
    apply: str | None = setting(
        "rebase keeps work that was done while an update was on its way, less up to a quarter if the update is late; "
        "overwrite drops it, as in the paper.",
        choices=APPLY_MODES,
    )
    bits: int | None = setting(
        "Bits per parameter on the wire: 16, 4, 3, 2 or 1. Default: as many as the links can carry, but at most 4 "
        "when remote sites pretrain."
    )
    outer_lr: float | None = setting(
        "Learning rate of the outer Nesterov step. Default: 1.1 at first, then 0.6 (rda: 0.7, average: 1, catch-up: 1 "
        "plus a quarter of the momentum)."
    )
    outer_momentum: float | None = setting(
        "Momentum of the outer Nesterov step. Default: 0 at first, then 0.55 to 0.8 by fleet size (rda: 0.5, "
        "average: 0, catch-up: what the missing steps need)."
    )
    shards: int | None = setting(
        "Parts of every fragment that are moved and merged in parallel. From 0.8B parameters on, Atoll chooses 8 to "
        "128."
    )
    frozen: str | None = setting(
        "average puts frozen parameters into the run and its model file; base declares that every site loads them "
        "from the same base model. Default: average, unless the run begins with pretrained weights. Those of "
        "from_pretrained, an adapter's base, and quantized or offloaded parameters always stay out.",
        choices=CHOICES["frozen"],
    )
    mixed_hyperparameters: int | None = setting(
        "on admits sites whose configs state other hyperparameters than the run's. Default: off.", choices=SWITCH
    )
    checkpoint_minutes: float | None = setting(
        "Time between two checkpoints of the syncer. Default: enough to write only 20 MB/s, but at most 15."
    )


def check_given_rates(given: Mapping[str, Any]) -> None:
    """Raise ConfigError if a user's outer learning rate or momentum would be mistaken for AUTO_RATE."""
    for name, rule in (("outer_lr", "above 0"), ("outer_momentum", "at least 0")):
        if given.get(name) == AUTO_RATE:
            raise ConfigError(f"{name}={AUTO_RATE} must be {rule}")


def settings_of(method: Method, *, learners: int, counted_as: str = "learners") -> dict[str, Any]:
    """Return the settings that do not depend on the model.

    Args:
        method: The user's settings.
        learners: The expected number of learners.
        counted_as: The option that sets this number, for error messages.

    Raises:
        ConfigError: The quorum is impossible.
    """
    mode = check_choice("mode", method.mode, MODES)
    quorum = method.quorum
    if quorum is not None and not 1 <= quorum <= learners:
        remedy = f"; raise {counted_as} with it" if quorum > learners else ""
        raise ConfigError(f"quorum={quorum} must be between 1 and {counted_as}={learners}{remedy}")
    if quorum is not None and mode != "decoupled":
        raise ConfigError(f"quorum={quorum} does nothing in mode={mode}, which waits for all; omit it")
    check_given_rates(explicit_fields(method, Method))
    implied = {}
    if mode == "diloco":
        implied = {"fragments": 1, "overlap": 0}
    elif mode == "decoupled" and method.interval is None:
        implied = {"stretch_max": STRETCH_MAX}
    return {"learners": learners, "interval": INTERVAL} | implied | explicit_fields(method, Method)


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig(Method):
    """The settings of the method, on which learners and syncer agree. Checked when constructed. See also `Plan`."""

    run_id: str
    """Random name of the run. Learners of other runs are refused."""
    seed: int = 0
    """Not used by Atoll; recorded for experiments."""
    # These are the defaults of Method's fields. Here, 0, "" and AUTO_RATE leave the choice to Atoll.
    fragments: int = field()
    interval: int = field()
    quorum: int = 0
    overlap: int = 2
    merge: str = ""
    weighting: str = "auto"
    apply: str = "rebase"
    bits: int = 0
    outer_lr: float = AUTO_RATE
    outer_momentum: float = AUTO_RATE
    shards: int = 1
    frozen: str = "base"  # Runs of 0.11 and older do not store this, and have no frozen parameters.
    checkpoint_minutes: float = 0.0
    # The remaining settings are not part of Method.
    payload: str = "bf16"
    """Format of contributions and updates on the wire."""
    saves_traffic: int = 0
    """Switch (0 or 1) to exchange at most 4 bits per parameter with remote sites, however fast their links are."""
    downloads_max: int = INBOXES
    """Updates that a learner may download or hold at once. The syncer chooses it by the fragments."""
    band_rows: int = BAND_ROWS[-1]
    """Most rows of a matrix that are orthogonalized together (method/bands.py). A slow syncer chooses fewer."""
    update_ratio_gate: int = 1
    """Switch (0 or 1) to orthogonalize a band less if it barely moves its weights. That suits fine-tuning."""
    spectral_power: float = 1.0
    """Strength p of orthogonalization: weak directions grow up to 50 ** p times against strong ones. 0 turns it off."""
    keeps_adam_rate: int = 0
    """Switch (0 or 1) to translate the learning rate only for Muon, and not for the groups that Adam trains."""
    mixed_hyperparameters: int = 0
    exclusion: int = 1
    """Switch (0 or 1) to stop merging a learner that keeps disagreeing with the others, instead of only warning."""
    stretch_max: int = 1
    """Largest factor by which the syncer may lengthen the interval for slow links."""
    keep_recipe: int = 0
    """Switch (0 or 1) to keep the script's batch, optimizer and steps, and the default interval even in short runs."""
    adopt: int = 0
    """Switch (0 or 1) to begin with a checkpoint of plain training, at its position. A fork inherits it."""
    keeps_range_order: int = 0
    """Whether Atoll 0.10 adopted the run (0 or 1). Its stored offsets refer to the unshuffled order of a range."""
    first_run_id: str = ""
    """In a fork, the id of the run with which its training began."""
    parent_run_id: str = ""
    """In a fork, the id of the run from which it was copied. Atoll 0.10 did not store it."""
    lr_scale: float = 1.0
    """An operator's factor on the learning rate of all learners."""
    stale_max: int = 6
    """Largest age of a contribution's anchor at the merge, in versions."""
    grace_factor: float = 0.8
    """Share of the slack that a slot may spend waiting for more learners (the paper's gamma). 0 disables the wait."""
    average_rate: float = 0.1
    """Rate of the exponential moving averages of waits."""
    heartbeat_interval_ns: int = SECOND_NS // 2
    """Time between two heartbeats of an agent."""
    liveness_timeout_ns: int = 5 * SECOND_NS
    """Time without a message after which a learner counts as away."""
    start_wait_ns: int = 30 * SECOND_NS
    """Longest wait for the other learners once the first is ready. If all have connected, and some are still loading
    the model, the run waits four times as long."""
    hang_timeout_ns: int = 0
    """How long the start and the end of the run wait for a live process that shows no progress."""

    def __post_init__(self) -> None:
        if not re.fullmatch(NAME_PATTERN, self.run_id):  # learners use it in file names, and the syncer may be hostile
            raise ConfigError(f"run_id={self.run_id[:80]!r} must be {NAME_RULE}")
        check_choice("mode", self.mode, MODES)
        if not self.merge:
            object.__setattr__(self, "merge", "rda" if self.locked else "orthogonalize")
        for name, known in CHOICES.items():
            check_choice(name, getattr(self, name), known)
        self._check_bits()
        self._check_counts()
        self._check_mode()
        self._check_times()
        self._check_rates()

    def _check_bits(self) -> None:
        if self.bits and self.bits not in BITS:
            raise ConfigError(f"bits={self.bits} is not available; choose one of {', '.join(map(str, BITS))}")
        if self.bits not in (0, PLAIN) and not self._keeps_residuals:
            raise ConfigError(
                f"bits={self.bits} needs apply=rebase and payload=bf16, not apply={self.apply} and "
                f"payload={self.payload}; otherwise its rounding errors would be lost"
            )

    def _check_counts(self) -> None:
        check_between("seed", self.seed, -SEED_MAX, SEED_MAX)
        check_between("fragments", self.fragments, 1, FRAGMENTS_MAX)
        if self.interval < 1 or self.interval % self.fragments:
            remedy = self.fragments * max(1, round(self.interval / self.fragments))
            raise ConfigError(
                f"interval={self.interval} must be a multiple of fragments={self.fragments}; try {remedy}"
            )
        check_between("interval", self.interval, 1, STEPS_MAX)
        check_between("overlap", self.overlap, 0, STEPS_MAX)
        check_between("shards", self.shards, 1, SHARDS_MAX)
        check_between("quorum", self.quorum, 0, LEARNERS_MAX)
        check_between("downloads_max", self.downloads_max, 1, FRAGMENTS_MAX)
        check_between("stretch_max", self.stretch_max, 1, 1 if self.locked else INTERVAL_MAX)
        check_between("band_rows", self.band_rows, 2, BAND_ROWS[-1])
        check_between("update_ratio_gate", self.update_ratio_gate, 0, 1)
        check_between("saves_traffic", self.saves_traffic, 0, 1)
        check_between("keeps_adam_rate", self.keeps_adam_rate, 0, 1)
        check_between("adopt", self.adopt, 0, 1)
        check_between("keeps_range_order", self.keeps_range_order, 0, 1)
        check_between("keep_recipe", self.keep_recipe, 0, 1)
        check_between("exclusion", self.exclusion, 0, 1)
        check_between("mixed_hyperparameters", self.mixed_hyperparameters, 0, 1)
        check_between("stale_max", self.stale_max, 0, STEPS_MAX)

    def _check_mode(self) -> None:
        if self.mode == "diloco" and (self.fragments != 1 or self.overlap != 0):
            raise ConfigError(
                f"mode=diloco needs fragments=1 and overlap=0, not fragments={self.fragments} "
                f"and overlap={self.overlap}; leave them out or use mode=streaming"
            )
        if self.mode == "streaming" and self.overlap >= self.interval:
            raise ConfigError(f"overlap={self.overlap} must be below interval={self.interval} in mode=streaming")

    def _check_times(self) -> None:
        check_between("liveness_timeout_ns", self.liveness_timeout_ns, 1, WAIT_MAX_NS)
        if not 0 < self.heartbeat_interval_ns < self.liveness_timeout_ns:
            raise ConfigError(
                f"heartbeat_interval_ns={self.heartbeat_interval_ns} must be above 0 and below "
                f"liveness_timeout_ns={self.liveness_timeout_ns}"
            )
        if not 0 <= self.checkpoint_minutes <= CHECKPOINT_MINUTES_MAX:
            limit = f"between 0 and {CHECKPOINT_MINUTES_MAX}"
            raise ConfigError(f"checkpoint_minutes={self.checkpoint_minutes} must be {limit}; 0 leaves it to Atoll")
        check_between("hang_timeout_ns", self.hang_timeout_ns, 0, WAIT_MAX_NS)
        check_between("start_wait_ns", self.start_wait_ns, 0, WAIT_MAX_NS)

    def _check_rates(self) -> None:
        if not 0 < self.outer_lr <= OUTER_LR_MAX and self.outer_lr != AUTO_RATE:
            raise ConfigError(f"outer_lr={self.outer_lr} must be above 0 and at most {OUTER_LR_MAX:g}")
        if not 0 <= self.outer_momentum < 1 and self.outer_momentum != AUTO_RATE:
            raise ConfigError(f"outer_momentum={self.outer_momentum} must be at least 0 and below 1")
        if not LR_SCALE_MIN <= self.lr_scale <= 1:
            raise ConfigError(f"lr_scale={self.lr_scale} must be between {LR_SCALE_MIN:g} and 1")
        if not 0 <= self.spectral_power <= 1:
            raise ConfigError(f"spectral_power={self.spectral_power} must be between 0 and 1")
        if not 0 <= self.grace_factor < 1:
            raise ConfigError(f"grace_factor={self.grace_factor} must be at least 0 and below 1")
        if not 0 < self.average_rate <= 1:
            raise ConfigError(f"average_rate={self.average_rate} must be above 0 and at most 1")

    @property
    def is_fork(self) -> bool:
        return self.first_run_id != ""

    @property
    def order_id(self) -> str:
        """The name from which the order of the data follows. A fork keeps that of its parent."""
        return self.first_run_id if self.is_fork else self.run_id

    def keeps_late_work(self, learners: int, length: Length) -> bool:
        """Return whether learners keep all work that an update lacks, because no outer step goes beyond their mean."""
        if self.outer_lr not in (AUTO_RATE, 1) or self.outer_momentum not in (AUTO_RATE, 0):
            return False
        if self.merge == "catch-up":
            return learners == 1 or length.steps > 0
        return self.merge == "average" and learners == 1

    @property
    def locked(self) -> bool:
        """Whether the mode waits for all learners."""
        return self.mode != "decoupled"

    @property
    def _keeps_residuals(self) -> bool:
        """Whether rounding errors stay in a learner's weights, and so travel with its next contribution."""
        return (self.apply, self.payload) == ("rebase", "bf16")

    @property
    def upload_bits(self) -> tuple[int, ...]:
        """The bits that uploads may have, finest first."""
        if self.bits:
            return (self.bits,)
        if self.locked or not self._keeps_residuals:
            return (PLAIN,)  # The results of the synchronous modes must not depend on the links' speed.
        return BITS

    @property
    def update_bits(self) -> tuple[int, ...]:
        """The bits that updates may have. Synchronous modes never quantize them, as no final round corrects that."""
        return (PLAIN,) if self.locked else tuple(max(bits, UPDATE_BITS_MIN) for bits in self.upload_bits)

    @property
    def first_band_rows(self) -> int:
        """Width of the bands until merges have been timed. The synchronous modes never change it."""
        return min(self.band_rows, UNTIMED_ROWS_MAX if self.locked else FIRST_ROWS)

    @property
    def inboxes(self) -> int:
        """Number of updates that an agent may hold in shared memory at once.

        The synchronous modes hold updates back until their step and may receive them in any order, so they need one
        inbox per fragment and one more. With fewer, all learners could wait for an update that has no inbox.
        """
        return self.fragments + 1 if self.locked else self.downloads_max

    @property
    def clock_jump_min_ns(self) -> int:
        """Gap after which the syncer assumes that it was suspended itself, and does not blame learners for silence."""
        return self.liveness_timeout_ns // 4

    @property
    def slot_steps(self) -> int:
        """Learner steps per slot."""
        return self.interval // self.fragments

    @property
    def usual_stretch(self) -> int:
        """The stretch that restores the default interval: 4 if a short run begins with 6 instead of 24, usually 1."""
        return max(1, self.stretch_max // STRETCH_MAX)

    @property
    def norm_steps_max(self) -> int:
        """Most steps of a contribution whose norm is comparable to the others'. A longer one may have a larger norm."""
        return COMPARABLE_INTERVALS * self.interval

    def chosen_tensors(self, offered: Iterable[TensorSpec]) -> list[TensorSpec]:
        """Return those of a site's tensors that belong to this run."""
        if self.frozen == "base":
            return [tensor for tensor in offered if tensor.kind != FROZEN]
        return [replace(tensor, kind=BUFFER) if tensor.kind == FROZEN else tensor for tensor in offered]

    def layout_of(self, offered: Iterable[TensorSpec], extra: str = "") -> Layout:
        """Return this run's layout, given a site's tensors."""
        return make_layout(self.chosen_tensors(offered), self.fragments, extra)

    def slots_in(self, length: Length) -> int:
        """Return the most slots before the final round. Tokens, epochs or a stretched interval need fewer."""
        slots_max = STEPS_MAX // self.slot_steps
        return min(ceil(length.steps / self.slot_steps), slots_max) if length.steps else slots_max

    def in_whole_slots(self, length: Length) -> Length:
        """Return the length that the run really has: steps are rounded up."""
        return Length(steps=self.slots_in(length) * self.slot_steps) if length.steps else length

    def slot_limit(self, slot: int, progress: float, length: Length) -> int:
        """Return the highest possible regular slot. After an extension or a rollback, it can exceed `slots_in`."""
        slots = self.slots_in(length)
        remaining_slots = round((1 - progress) * slots) if length.steps else 0
        return max(slots, slot + remaining_slots)

    def fragment_of(self, slot: int) -> int:
        """Return the fragment that a slot serves."""
        return slot % self.fragments

    def next_slot_of(self, fragment: int, after: int) -> int:
        """Return the first slot above `after` that serves `fragment`."""
        return next_slot(fragment, after, self.fragments)

    def newest_slot_of(self, fragment: int, reached: int) -> int:
        """Return the last slot up to `reached` that serves `fragment`, or 0 if there is none."""
        return max(0, reached - (reached - fragment) % self.fragments)

    def quorum_of(self, ready: int, behind: int = 0) -> int:
        """Return how many learners a slot needs: max(1, min(K, ready)), or all ready ones in the synchronous modes.

        By default, K is half of the ready learners that are not `behind`, so slow learners never set the pace (R3).
        """
        if self.locked:
            return max(1, ready)
        wanted = self.quorum if self.quorum else (ready - behind + 1) // 2
        return max(1, min(wanted, ready))

    def to_dict(self) -> dict[str, Any]:
        """Return plain values for run.toml, the tape and the wire."""
        return {"run_id": self.run_id, **asdict(self)}

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> RunConfig:
        """Read the result of `to_dict`. Raises ConfigError for an unknown or ill-typed key."""
        known = {field.name: field for field in fields(cls)}
        kinds: dict[Any, type | tuple[type, ...]] = {str: str, int: int, float: (int, float)}
        for name, value in values.items():
            if name not in known:
                raise ConfigError(f"setting {name!r} is unknown to this version of Atoll")
            kind: Any = known[name].type
            if not isinstance(value, kinds[kind]) or isinstance(value, bool):
                raise ConfigError(f"setting {name}={value!r} must be of type {kind.__name__}")
        missing = [name for name in ("run_id", "fragments", "interval") if name not in values]
        if missing:
            raise ConfigError(f"setting {missing[0]!r} is missing")
        is_from_0_10 = "first_run_id" in values and "parent_run_id" not in values
        if is_from_0_10 and values.get("adopt"):
            values = values | {"keeps_range_order": 1}
        return cls(**values)


def next_slot(fragment: int, after: int, fragments: int) -> int:
    """Return the first slot above `after` that serves `fragment`, in a run with this many fragments."""
    return after + 1 + (fragment - after - 1) % fragments


def downloads_max_of(layout: Layout, interval: int) -> int:
    """Return the default of `downloads_max`.

    With one fragment per step, a learner needs INBOXES. Fewer fragments need fewer, which are larger. Small inboxes
    cost little, and on a long path, several of their updates cross within one round trip.
    """
    fragments = len(layout.fragments)
    needed = max(INBOXES_MIN, ceil(INBOXES * fragments / interval))
    useful = max(INBOXES, fragments)
    affordable = INBOXES_BYTES // max(layout.payload_sizes("fp32"))
    return max(needed, min(useful, affordable))


def with_changes(config: RunConfig, changes: Iterable[tuple[str, int | float]]) -> RunConfig:
    """Return the settings with the changes that the tape has accepted. A length among them belongs to the plan."""
    settings = {name: value for name, value in changes if name not in Length._fields}
    return RunConfig.from_dict(config.to_dict() | settings)


def length_in(changes: Iterable[tuple[str, int | float]]) -> Length:
    """Return the length among these changes, or NO_LENGTH. Raises ConfigError if it is invalid."""
    return length_of(*map(dict(changes).get, Length._fields))
