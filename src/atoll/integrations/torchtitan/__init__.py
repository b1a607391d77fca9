"""torchtitan as a learner. Its interface changes with every release, so this module checks that first."""

import sys
from importlib.util import find_spec
from types import ModuleType

from atoll.plugin import check_release

REQUIREMENT = "torchtitan==0.5.0"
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
        "config dp_world_size dp_rank tokenizer max_context_length num_tokens_per_microbatch vision_processor dp_ranks "
        "kwargs"
    ),
}
"""The methods that Atoll wraps or calls, with their parameters."""
FIELDS = {
    "trainer:Trainer.Config": (
        "checkpointer create_seed_checkpoint dataloader dump_folder hf_assets_path model optim parallelism training "
        "validator"
    ),
    "config.configs:TrainingConfig": (
        "steps num_tokens_per_train_step num_tokens_per_microbatch_per_dp_rank disable_accelerator_graphs "
        "accelerator_graph_per_microbatch_group"
    ),
    "config.parallelism:ParallelismConfig": "num_pp_microbatches",
    "components.checkpointer:BaseCheckpointManager.Config": "folder initial_load_path model_param_checkpoint_type_map",
    "components.data.loader:GrainDataLoader.Config": "dataset seed balancer",
    "components.optim.optim:Optim.Config": "enable_accelerator_graph",
    "models.common.decoder:Decoder.Config": "max_context_length",
}
"""The fields of its config that Atoll reads or writes."""


def attach(module: ModuleType) -> None:
    """Let torchtitan's Trainer join the run. Exits with one line if this release has another interface.

    This is called for `torchtitan.trainer`, and for `torchtitan` itself, because old releases lack that module.
    """
    if module.__name__ == "torchtitan" and find_spec("torchtitan.trainer"):
        return
    version = getattr(sys.modules["torchtitan"], "__version__", "of an unknown version")
    check_release(f"torchtitan {version}", REQUIREMENT, _in_package(INTERFACE), _in_package(FIELDS))
    from atoll.integrations.torchtitan.trainer import patch_trainer

    patch_trainer()


def _in_package(names: dict[str, str]) -> dict[str, str]:
    return {f"torchtitan.{name}": words for name, words in names.items()}
