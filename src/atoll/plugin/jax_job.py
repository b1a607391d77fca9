"""The steps that a pretraining program in JAX must take as a learner."""

import os
from collections.abc import Mapping
from typing import Any

import jax

import atoll.jax
from atoll.learner.initial_weights import declare_weights
from atoll.learner.jax.process_model import all_gather
from atoll.plugin.job import Job
from atoll.protocol.initial_weights import InitialWeights


class JaxJob(Job):
    """One training of a JAX program as a learner. Create it, and call its methods, on all hosts.

    Args:
        title: The program's name, for the console.
    """

    def __init__(self, title: str) -> None:
        super().__init__(title, os.environ["ATOLL_NAME"], jax.process_index, all_gather)

    def join(
        self,
        params: Any,
        *,
        steps: int,
        weights: InitialWeights,
        settings: Mapping[str, object],
        tokenizer: Any = None,
        like: str | None = None,
        folder: str | None = None,
        **arguments: Any,
    ) -> tuple[atoll.jax.Learner, Any]:
        """Join the run, and return the learner and the run's parameters.

        `params` and `arguments` go to `atoll.jax.join`. The other arguments and the errors are as in `TorchJob.join`.
        """
        declare_weights(weights)
        program = self._begin_join(steps, tokenizer, settings, like, folder)
        learner, run_params = program.join(atoll.jax.join, params, **arguments)
        return learner, run_params
