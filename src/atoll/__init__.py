"""Atoll: one model trained on islands of compute. `import atoll; learner = atoll.join(model, optimizer)`.

Names are resolved on first use, so that processes which need no torch (the agent, the simulator) never import it.
"""

from __future__ import annotations

from typing import Any

from atoll.common.version import __version__

__all__ = ["JoinOptions", "Sampler", "__version__", "join", "load", "shards"]


def __getattr__(name: str) -> Any:
    if name == "join":
        from atoll.errors import check_assertions

        check_assertions()
        from atoll.learner.pytorch.join import join

        return join
    if name == "JoinOptions":
        from atoll.learner.options import JoinOptions

        return JoinOptions
    if name == "load":
        from atoll.learner.pytorch.load import load

        return load
    if name in ("Sampler", "shards"):
        from atoll.learner.data import sampler

        return getattr(sampler, name)
    raise AttributeError(f"module 'atoll' has no attribute {name!r}")
