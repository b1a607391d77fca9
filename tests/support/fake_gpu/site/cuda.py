"""Hides NVIDIA's Python bindings, which contain a real runtime of their own. PyTorch needs them only for profiles."""

raise ModuleNotFoundError("the stand-in GPU has no cuda.bindings", name="cuda")
