"""What does a Llama lose on two and on eight sites? These are the sides of `atoll compare`, trained side by side."""

import shlex
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from atoll.common.units import format_quantity
from atoll.launcher.comparison.report import Pair, Result
from atoll.launcher.comparison.trials import Compare, options_alone, options_on_sites, result_of
from benchmarks.gpu.corpus import write_corpus
from benchmarks.gpu.scripts.llama import SIZES
from benchmarks.table.page import Cells

SEED = 1
RATE_FACTOR = 2


class Scale(NamedTuple):
    size: str
    steps: int
    sites: tuple[int, ...]
    rates: tuple[float, ...]
    """The first rates to try. While the best is the lowest or the highest, the next one beyond it is tried too."""
    further_rates_max: int


FULL = Scale("18M", steps=1536, sites=(2, 8), rates=(2e-3, 4e-3, 8e-3), further_rates_max=1)
TINY = Scale("tiny", steps=96, sites=(2,), rates=(8e-3,), further_rates_max=1)


class Trial(NamedTuple):
    """One recipe on one corpus."""

    inner: str
    scale: Scale
    folder: Path

    def options(self, rate: float, sites: int) -> Compare:
        """Return the comparison. Its sites send four bits, as far ones do."""
        data = str(self.folder), self.scale.size
        recipe = self.inner, rate, self.scale.steps, sites, SEED
        script = sys.executable, "-m", "benchmarks.gpu.scripts.pretrain", *data, *map(str, recipe)
        evaluation = shlex.join([sys.executable, "-m", "benchmarks.gpu.scripts.evaluate", *data])
        return Compare(script=script, eval=evaluation, run=self.folder, bits=4)

    def train_alone(self, rate: float) -> Result:
        options = self.options(rate, sites=1)
        return result_of(options, SEED, 1, options_alone(options))

    def train_on_sites(self, rate: float, sites: int, alone: Result) -> Result:
        options = self.options(rate, sites)
        return result_of(options, SEED, sites, options_on_sites(options, alone))


def compare(inner: str, folder: Path, is_tiny: bool) -> Iterator[Cells]:
    scale = TINY if is_tiny else FULL
    size = SIZES[scale.size]
    corpus_tokens = write_corpus(folder, size.config.vocabulary, scale.steps * size.batch_tokens)
    trial = Trial(inner, scale, folder)
    baselines: dict[float, Result] = {}
    with ThreadPoolExecutor() as pool:
        rates = scale.rates
        while rates:
            for rate, alone in zip(rates, pool.map(trial.train_alone, rates), strict=True):
                baselines[rate] = alone
                yield cells_of(1, rate, alone, corpus_tokens)
            may_try_more = len(baselines) < len(scale.rates) + scale.further_rates_max
            rates = further_rates({rate: alone.loss for rate, alone in baselines.items()}) if may_try_more else ()
        best_rate = min(baselines, key=lambda rate: baselines[rate].loss)
        best = baselines[best_rate]
        results = pool.map(lambda sites: trial.train_on_sites(best_rate, sites, best), scale.sites)
        for sites, result in zip(scale.sites, results, strict=True):
            yield cells_of(sites, best_rate, result, corpus_tokens) | {"Gap": f"{Pair(best, result).gap:+.2%}"}


def further_rates(losses: dict[float, float]) -> tuple[float, ...]:
    """Return the rate beyond the best one, if that is at an end of the range."""
    best = min(losses, key=losses.__getitem__)
    if best == max(losses):
        return (best * RATE_FACTOR,)
    if best == min(losses):
        return (best / RATE_FACTOR,)
    return ()


def cells_of(sites: int, rate: float, result: Result, corpus_tokens: int) -> Cells:
    return {
        "Sites": sites,
        "Peak rate": rate,
        "Tokens": format_quantity(result.tokens, "count"),
        "Epochs": f"{result.tokens / corpus_tokens:.2f}",
        "Delay": "" if sites == 1 or result.delay_steps is None else f"{result.delay_steps:.1f} steps",
        "Problems": "; ".join(result.problems) or "none",
        "Held-out loss": f"{result.loss:.4f}",
        "Gap": "",
    }
