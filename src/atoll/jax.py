"""Atoll for JAX: `learner, params = atoll.jax.join(params)`."""

from atoll.errors import require

require("jax", "atoll.jax")

from atoll.learner.jax.api import Learner, join, load  # noqa: E402

__all__ = ["Learner", "join", "load"]
