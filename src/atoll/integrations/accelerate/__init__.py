"""An Accelerate loop as a learner: `for epoch in run_epochs(accelerator, args)`."""

from atoll.integrations.accelerate.loop import run_epochs

__all__ = ["run_epochs"]
