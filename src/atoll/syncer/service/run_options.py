"""Options of `atoll run` and `atoll syncer`."""

from dataclasses import MISSING, dataclass, fields
from math import ceil
from pathlib import Path

from atoll.common.limits import COUNT_MAX
from atoll.common.options import advanced, option
from atoll.common.units import interval_s, quantity
from atoll.errors import ConfigError
from atoll.method.outer_step import AUTO_RATE
from atoll.protocol.config import LEARNERS_MAX, Length, Method, RunConfig, check_between, check_choice, length_of
from atoll.protocol.plan import RECIPE_IS_KEPT, PlanOptions, Purpose

HELP_DEFAULTS = {
    field.name: field.default for field in fields(RunConfig) if field.default not in (MISSING, 0, AUTO_RATE)
}
"""The defaults of `RunConfig` that `--help` shows. Those that are computed at run time are left out."""
EXPECTED_LEARNERS_HELP = (
    "Number of learners on all machines to wait for, and to size the syncer by. Training begins when they are ready, "
    "or after 30 seconds if some have not connected. More may join at any time."
)


@dataclass(frozen=True, kw_only=True)
class RunOptions(Method):
    """Options of a run, no matter who starts its learners."""

    steps: int | None = option(
        "Length of the run in steps. Without a recipe's batch, the fastest learner sets the pace, so more learners "
        "train a better model in the same time."
    )
    epochs: float | None = option(
        "Length of the run in passes of all learners together over the data. More learners finish sooner. Default: "
        "the length that the script passes to atoll.join, or that of its Trainer."
    )
    tokens: str | None = option(
        "Length of the run in tokens of all learners together, such as 2B. More learners finish sooner."
    )
    recipe_batch_tokens: str | None = option(
        "The global batch, in tokens per step, for which you tuned the recipe, such as 4194304. "
        "Atoll adapts the optimizer to each learner's part of it. Default: that of the program's config."
    )
    expected_learners: int | None = option(f"{EXPECTED_LEARNERS_HELP} Default: --learners.")
    purpose: str | None = advanced(
        "pretraining or fine-tuning, for which Atoll merges differently. Default: pretraining if the recipe states its "
        "batch, unless the run is known to begin with pretrained weights. Giving fine-tuning also selects the merge "
        "rule catch-up."
    )
    init: Path | None = option(
        "Safetensors file to start from, such as another run's final model. Default: the first learner's weights."
    )
    adopt: bool = advanced(
        "Continue half-finished training from before Atoll: wait for the site that resumes its checkpoint, and begin "
        "at that position in the recipe.",
        False,
    )
    keep_recipe: bool = advanced(
        "Keep the script's batch, optimizer and number of steps, and the usual interval. By default, Atoll adapts "
        "them so that the learners together reach the result of the recipe.",
        False,
    )
    keep_contributions: bool = advanced("Keep every merged contribution, for `make audit`.", False)
    memory: str | None = advanced(
        "Memory limit for contributions in the syncer, such as 8GiB. Uploads beyond it wait, except those for the "
        "next merge. Default: (expected learners / 3 + 1) times the model in bf16, and at least 4GiB."
    )
    syncer_machines: int | None = advanced(
        "Number of machines that store and merge the model, if one is too small. Run `atoll shard` on each of the "
        "others. Default: as at the run's last start, or 1."
    )
    syncer_cores: int | None = advanced("Number of cores that the syncer uses on this machine. Default: all.")
    listen: str | None = option(
        "HOST:PORT at which the syncer listens. Default: port 7700 on all interfaces, or any free port if that is in "
        "use. Connections are encrypted and need the join ticket."
    )
    address: str | None = option(
        "Where learners reach the syncer: HOST or HOST:PORT for a public address or a forwarded port, or "
        "https://HOST/PATH for a web tunnel or ingress, which must forward to the --listen port plus one (7701). "
        "Add the addresses of standbys after commas."
    )
    metrics: str | None = advanced(
        "HOST:PORT at which the syncer serves /metrics for Prometheus, /healthz and /readyz. Anyone who can reach it "
        "can read the figures, but not change anything."
    )
    hang_timeout: str = advanced(
        "Time without a step after which a script counts as hung, and is restarted. Before and after training, output "
        "counts too. The end of the run waits this long for a learner that still evaluates or saves.",
        "2h",
    )

    @property
    def hang_timeout_s(self) -> float:
        return interval_s("hang_timeout", self.hang_timeout)

    @property
    def memory_bytes(self) -> int | None:
        return None if self.memory is None else int(quantity(self.memory, "size", "memory"))

    def recipe_settings(self) -> dict[str, int | str]:
        """Return the settings that say what the recipe is, and how it may change. Raises ConfigError."""
        plan = self.plan_options()
        if self.adopt and self.init is not None:
            raise ConfigError(f"--adopt begins with a site's checkpoint, but --init with {self.init}; omit one")
        if plan.batch_tokens and self.keep_recipe:
            raise ConfigError(f"recipe_batch_tokens={self.recipe_batch_tokens} {RECIPE_IS_KEPT}")
        settings: dict[str, int | str] = {
            "keep_recipe": int(self.keep_recipe),
            "recipe_batch_tokens": plan.batch_tokens,
            "adopt": int(self.adopt),
        }
        if plan.purpose is not None:
            settings["purpose"] = plan.purpose.value
        return settings

    def plan_options(self) -> PlanOptions:
        """Return the options that belong to the run's plan. Raises ConfigError."""
        given = self.recipe_batch_tokens
        batch_tokens = 0 if given is None else ceil(quantity(given, "count", "recipe_batch_tokens"))
        check_between("recipe_batch_tokens", batch_tokens, 0, COUNT_MAX)
        if self.expected_learners is not None:
            check_between("expected_learners", self.expected_learners, 1, LEARNERS_MAX)
        purpose = None if self.purpose is None else Purpose(check_choice("purpose", self.purpose, tuple(Purpose)))
        return PlanOptions(self.length(), batch_tokens, self.expected_learners or 0, purpose)

    def length(self) -> Length:
        """Return the length on the command line; NO_LENGTH leaves it to the script. Raises ConfigError."""
        tokens = None if self.tokens is None else quantity(self.tokens, "count", "tokens")
        return length_of(self.steps, tokens, self.epochs)
