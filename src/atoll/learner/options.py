"""Options of `atoll.join` that few scripts need."""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from fnmatch import fnmatchcase

from atoll.common.limits import NAME_PATTERN
from atoll.common.script_state import GPU_BUFFER_LIMIT
from atoll.common.units import quantity
from atoll.errors import ConfigError
from atoll.learner.data.division import Division, check_division
from atoll.protocol.config import SYNCER_WAIT_NS, check_choice
from atoll.protocol.declared_recipe import DeclaredRecipe
from atoll.protocol.hyperparameters import check_declared
from atoll.protocol.recipe import ACCUMULATION_MAX
from atoll.tensors.layout import EXTRA_LENGTH_MAX

BUFFERS = ("average", "local")
"""Ways to handle a model's buffers: average them across learners, or let each learner keep its own."""
SAMPLES = re.compile(r"(^|_)(queue|bank|memory)(_|$)")
"""Names of buffers that store samples, as in MoCo. The average of two learners' samples is not a sample."""
TYPE_NAMES = {str: "text", bool: "True or False"}
SITE_LENGTH_MAX = 32
GPU_BUFFER_MIN_BYTES = 2**16
WAIT_MAX_S = 31 * 86_400.0


@dataclass(frozen=True, kw_only=True, slots=True)
class JoinOptions:
    """Options of `atoll.join` that few scripts need."""

    run_id: str = ""
    """Join only the run with this id."""
    rate_limit: str = ""
    """Bandwidth limit of uploads and downloads together, such as "200 Mbit/s"."""
    site: str = ""
    """Learners with the same site share one rate limit."""
    name_wait_s: float | None = None
    """Seconds to wait for a name that is still in use. Default: 60 if torchrun has restarted the process, else 0."""
    offline_timeout_s: float = SYNCER_WAIT_NS / 1e9
    """Seconds that a learner trains or waits without a syncer before it raises an error. Default: one day."""
    buffers: str | tuple[str, ...] = "average"
    """Buffers that the run averages; all others stay with the learner. "average": all except queues and memory banks.
    "local": none. Or patterns of their names, such as `("*.running_*", "codebook")`."""
    exchange_frozen: bool = False
    """Also exchange frozen parameters, because the script unfreezes some during training. Only for PyTorch."""
    local_frozen: tuple[str, ...] = ()
    """Patterns of the base model's parameters that may differ between sites, such as `("teacher.*",)`."""
    compatibility_tag: str = ""
    """Text that must be equal for all learners. Use it for settings that change no shape, such as "relu"."""
    hyperparameters: Mapping[str, float] | None = None
    """Values of your config that all sites must share, such as `{"lr": 3e-4}`. Default: a PyTorch optimizer's."""
    step_log_dir: str | os.PathLike[str] | None = None
    """Folder for this learner's step log, which the audit needs. Use RUN/steps if the run is on this machine."""
    gpu_buffer_limit: str = "auto"
    """GPU memory for all of PyTorch's copies, such as "1 GiB". "auto" takes at most 10% of the spare memory."""
    loss_scaling: bool = False
    """The script scales its loss, so a loss that is not finite is an error only after 16 steps in a row. A
    `GradScaler` or DeepSpeed needs no option."""
    accumulation: int = 1
    """Batches per optimizer step. Pass this only if the script divides them by `learner.batch_divisor`."""
    divide_by: Division | None = None
    """The argument `by` that a trainer passes to `learner.batches`. A loop of your own passes that itself."""
    keep_lr: bool = False
    """Never raise the learning rate. Set this for reinforcement learning."""
    own_schedule: bool = False
    """The script's own schedule reads the run's progress, so a scheduler need not follow the run. Only for PyTorch."""
    tiny_steps: bool | None = None
    """Let a new run exchange fp32, unless its `bits` are set. Default: if the stated `lr` is at most 2e-6, and the
    weights are not in bf16."""
    recipe: DeclaredRecipe | None = None
    """The recipe of a program whose batch Atoll has divided. Integrations set this."""
    batch_varies: bool = False
    """`micro_batch_tokens` is only a mean, as with dynamic padding. The budget then counts the tokens of `step`."""
    one_learner_per_rank: bool = False
    """Make each rank of `torch.distributed` a learner by itself."""

    def check(self) -> None:
        """Raise ConfigError for the first value that cannot work."""
        self._check_types()
        if self.rate_limit:
            quantity(self.rate_limit, "rate", "rate_limit")
        check_site(self.site)
        if self.hyperparameters is not None:
            check_declared(self.hyperparameters)
        if not isinstance(self.tiny_steps, bool | None):
            raise ConfigError(f"tiny_steps={self.tiny_steps!r:.60} must be {TYPE_NAMES[bool]}")
        check_division("divide_by", self.divide_by)
        if not isinstance(self.accumulation, int) or not 1 <= self.accumulation <= ACCUMULATION_MAX:
            raise ConfigError(f"accumulation={self.accumulation!r:.60} must be a whole number of batches, 1 or more")
        check_waits(offline_timeout_s=self.offline_timeout_s)
        if self.name_wait_s is not None:
            check_waits(name_wait_s=self.name_wait_s)
        if not _are_patterns(self.buffers):
            check_choice("buffers", self.buffers, BUFFERS)  # type: ignore[arg-type]
        if not _are_patterns(self.local_frozen):
            raise ConfigError(f"local_frozen={self.local_frozen!r:.60} must be a tuple, such as ('teacher.*',)")
        if self.gpu_buffer_bytes is not None and self.gpu_buffer_bytes < GPU_BUFFER_MIN_BYTES:
            raise ConfigError(f"gpu_buffer_limit={self.gpu_buffer_limit!r} must be 'auto', or '64 KiB' or more")
        tag = self.compatibility_tag
        if len(tag) > EXTRA_LENGTH_MAX or not tag.isprintable():
            raise ConfigError(
                f"compatibility_tag={tag[:40]!r} must be one printable line of at most {EXTRA_LENGTH_MAX} characters"
            )

    def _check_types(self) -> None:
        """Check that options whose default is a text or a flag have that type."""
        for field in fields(self):
            value = getattr(self, field.name)
            expected = type(field.default)
            if expected in TYPE_NAMES and field.name != "buffers" and not isinstance(value, expected):
                raise ConfigError(f"{field.name}={value!r:.60} must be {TYPE_NAMES[expected]}")

    @property
    def bytes_s(self) -> float:
        """The rate limit in bytes per second; 0: none."""
        return quantity(self.rate_limit, "rate", "rate_limit") if self.rate_limit else 0.0

    @property
    def gpu_buffer_bytes(self) -> int | None:
        """`gpu_buffer_limit` in bytes; None for "auto". The option of `atoll run` wins."""
        limit = os.environ.get(GPU_BUFFER_LIMIT) or self.gpu_buffer_limit
        return None if limit == "auto" else int(quantity(limit, "size", "gpu_buffer_limit"))


DEFAULTS = JoinOptions()


def _are_patterns(value: object) -> bool:
    return isinstance(value, tuple) and all(isinstance(pattern, str) for pattern in value)


def shares_buffer(buffers: str | tuple[str, ...], name: str) -> bool:
    """Return whether the buffer of this name belongs to the run, given `JoinOptions.buffers`."""
    if isinstance(buffers, str):
        return buffers == "average" and not SAMPLES.search(name.rpartition(".")[2])
    return any(fnmatchcase(name, pattern) for pattern in buffers)


def check_site(site: str) -> str:
    """Return `site`. Raises ConfigError if it cannot be a site's name."""
    is_valid = isinstance(site, str) and re.fullmatch(NAME_PATTERN, site) and len(site) <= SITE_LENGTH_MAX
    if site and not is_valid:
        raise ConfigError(f"site={str(site)[:80]!r} must be 1 to {SITE_LENGTH_MAX} letters, digits, '.', '_' or '-'")
    return site


def check_waits(**waits_s: float) -> None:
    """Raise ConfigError for the first wait that is not between 0 seconds and 31 days."""
    for name, wait_s in waits_s.items():
        is_number = isinstance(wait_s, int | float)
        if not is_number or not 0 <= wait_s <= WAIT_MAX_S:
            shown = format(wait_s, "g") if is_number else repr(wait_s)[:60]
            raise ConfigError(f"{name}={shown} must be between 0 and {WAIT_MAX_S:,.0f} seconds")
