"""torchtitan as a learner. Its interface changes with every release, so this module checks that first."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from types import ModuleType

from atoll.plugin import check_release

INTERFACE = {
    "trainer:Trainer.__init__": "config",
    "trainer:Trainer.engine_cls": "config",
    "trainer:Trainer.train": "",
    "trainer:Trainer.train_step": "data_iterator",
    "trainer:Trainer.microbatch_generator": "data_iterable",
    "trainer:Trainer.should_continue_training": "",
    "training_engine:TrainingEngine.forward_backward": (
        "microbatch_groups global_loss_token_counts global_routing_token_counts"
    ),
    "training_engine:TrainingEngine.optim_step": "",
    "training_engine:TrainingEngine.load_checkpoint": "",
    "training_engine:TrainingEngine.state_dict": "",
    "training_engine:TrainingEngine.save_checkpoint": "last_step",
    "components.checkpointer:BaseCheckpointManager._find_load_step": "folder max_step",
    "components.data.dataset:SingleDatasetConfig._build_iter_dataset": "dataset context dataset_iteration_policy",
    "components.data.loader:GrainDataLoader.__init__": (
        "config dp_world_size dp_rank tokenizer max_context_length num_tokens_per_microbatch kwargs"
    ),
}
"""The methods that Atoll wraps or calls, with their parameters."""


def attach(module: ModuleType) -> None:
    """Let torchtitan's Trainer join the run. Exits with one line if this release has another interface.

    This is called for `torchtitan.trainer`, and for `torchtitan` itself, because old releases lack that module.
    """
    if module.__name__ == "torchtitan" and find_spec("torchtitan.trainer"):
        return
    version = getattr(sys.modules["torchtitan"], "__version__", "of an unknown version")
    interface = {f"torchtitan.{method}": parameters for method, parameters in INTERFACE.items()}
    check_release(f"torchtitan {version}", "torchtitan==0.4.0", interface)
    from atoll.integrations.torchtitan.trainer import patch_trainer

    patch_trainer()
