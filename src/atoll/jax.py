"""Atoll for JAX: `learner, params = atoll.jax.join(params)`."""

from atoll.errors import require

require("jax", "atoll.jax")

from atoll.learner.jax.api import Learner, join, load  # noqa: E402
from atoll.learner.jax.checkpoint_folders import checkpoint_folders  # noqa: E402

__all__ = ["Learner", "checkpoint_folders", "join", "load"]
