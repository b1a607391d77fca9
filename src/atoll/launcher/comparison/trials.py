"""The options of `atoll compare`, and the runs that follow from them."""

import os
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.options import advanced, argument, option
from atoll.errors import ConfigError
from atoll.launcher.comparison.machine import describe_machine
from atoll.launcher.comparison.report import Pair, Result, report_of
from atoll.launcher.comparison.sides import Side, measure, train
from atoll.launcher.environment import gpus_of
from atoll.launcher.processes import syncer_arguments
from atoll.launcher.run_options import evaluation_command, runnable
from atoll.learner.data.division import check_division
from atoll.protocol.config import LEARNERS_MAX, Method, check_between, explicit_fields, settings_of
from atoll.protocol.ticket import JOIN
from atoll.syncer.first_join import config_in
from atoll.syncer.service.run_options import RunOptions

EXAMPLE = 'atoll compare --eval "python evaluate.py" -- python train.py'
SEED = "{seed}"
SEEDS_MAX = 100


@dataclass(frozen=True, kw_only=True)
class Compare(Method):
    """Find out what your recipe loses: train it alone, and on several sites of this machine, for the same tokens.

    \b
        atoll compare --tokens 200M --eval "python evaluate.py" -- torchrun ...
        atoll compare --seeds 3 --learners 4 train.py --seed {seed}

    The command must work with `atoll run`. If a side fails or you press Ctrl-C, repeat the comparison; it continues,
    and trains no finished side again. Settings of --set apply only to the sites.
    """

    script: tuple[str, ...] = argument("A Python script or any other command, with its own options.", ())
    learners: int = option("Number of sites to compare with. They share this machine.", 2)
    seeds: int = option(f"Number of trials. Each has another order of the data, and its number replaces {SEED}.", 1)
    eval: str | None = option(
        'A command that prints the held-out loss of a model, as for `atoll eval`, such as "python evaluate.py". '
        "Default: compare the training loss."
    )
    tokens: str | None = option("Length of each side in tokens, such as 200M. Default: the script's length.")
    steps: int | None = option("Length of each side in steps of training alone.")
    epochs: float | None = option("Length of each side in passes over the data.")
    recipe_batch_tokens: str | None = option("As for `atoll run`: the recipe's batch, if the program lacks it.")
    run: Path = option("Folder for the runs and the report.", "runs/compare")
    purpose: str | None = advanced("As for `atoll run`: pretraining or fine-tuning.")
    divide_by: str | None = advanced("As for `atoll run`: batches, rows or seed.")
    no_verify_data: bool = advanced("As for `atoll run`: do not compare the sites' data.", False)


def run_trials(options: Compare) -> str:
    """Train and measure both sides with each seed, and return the report."""
    check(options)
    pairs = []
    for seed in range(1, options.seeds + 1):
        alone = result_of(options, seed, 1, options_alone(options))
        sites = result_of(options, seed, options.learners, options_on_sites(options, alone))
        pairs.append(Pair(alone, sites))
    machine = describe_machine(gpus_of(os.environ))
    return report_of(pairs, options.learners, machine, is_held_out=options.eval is not None)


def result_of(options: Compare, seed: int, sites: int, run_options: RunOptions) -> Result:
    """Train one side, and measure it."""
    evaluation = evaluation_command(options.eval)
    side = side_of(options, seed, sites, run_options)
    run = side.run_in(options.run)
    train(side, run)
    return measure(side, run, evaluation)


def check(options: Compare) -> None:
    """Raise ConfigError now for what would otherwise fail after the first side has trained."""
    if not options.script:
        raise ConfigError(f"the script is missing; give it last, such as: {EXAMPLE}")
    if JOIN in os.environ:
        raise ConfigError(f"{JOIN} is set, but a comparison starts runs of its own; unset it")
    runnable(list(options.script))
    check_between("learners", options.learners, 2, LEARNERS_MAX)
    check_between("seeds", options.seeds, 1, SEEDS_MAX)
    check_division("divide_by", options.divide_by)
    settings = settings_of(options, learners=options.learners, counted_as="--learners")
    config_in({"run_id": "any", **settings})
    recipe_options(options).plan_options()


def recipe_options(options: Compare) -> RunOptions:
    """Return the options that both sides share."""
    return RunOptions(
        steps=options.steps,
        epochs=options.epochs,
        tokens=options.tokens,
        recipe_batch_tokens=options.recipe_batch_tokens,
        purpose=options.purpose,
        frozen=options.frozen,
    )


def options_alone(options: Compare) -> RunOptions:
    """Return the options with which one site trains as without Atoll: the mean of one model is that model."""
    return replace(recipe_options(options), merge="average", bits=16)


def options_on_sites(options: Compare, alone: Result) -> RunOptions:
    """Return the options of the sites. Without a recipe's batch, each would make all steps, and so more tokens."""
    on_sites = replace(recipe_options(options), **explicit_fields(options, Method))
    return replace(on_sites, steps=None, tokens=str(alone.tokens)) if alone.plan.length.steps else on_sites


def side_of(options: Compare, seed: int, sites: int, run_options: RunOptions) -> Side:
    script = (word.replace(SEED, str(seed)) for word in options.script)
    division = () if options.divide_by is None else ("--divide-by", options.divide_by)
    waiver = ("--no-verify-data",) if options.no_verify_data else ()
    return Side(seed, sites, (*syncer_arguments(run_options), *division, *waiver, "--", *script))
