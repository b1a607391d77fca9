"""Import this, and torch's optimizers do not load its compiler, which takes longer than our scripts train."""

import sys
from types import SimpleNamespace

sys.modules["torch._dynamo"] = SimpleNamespace(
    disable=lambda function, *options, **more: function, graph_break=lambda: None
)
