"""MaxText's pretraining as a learner. Its interface changes with every release, so this module checks that first."""

from types import ModuleType

from atoll.integrations.maxtext.fields import FIELDS
from atoll.plugin import check_release

REQUIREMENT = "maxtext==0.2.8"
INTERFACE = {
    "maxtext.utils.train_utils:setup_train_loop": "config recorder",
    "maxtext.utils.train_utils:create_training_optimizer": "config model",
    "maxtext.utils.train_utils:validate_completed_steps": "completed_steps config_steps",
    "maxtext.utils.train_utils:prepare_before_run_start": "config state learning_rate_schedule start_step",
    "maxtext.common.data_loader:loader_exception_guard": "config",
    "maxtext.common.checkpointing:load_state_if_possible": "checkpoint_manager",
    "maxtext.common.checkpointing:_handle_post_checkpoint_preemption": "checkpoint_manager step",
    "maxtext.common.metric_logger:MetricLogger._finalize_eval_metrics": "train_step",
    "maxtext.optimizers.optimizers:get_adamw_mask": "config",
    "maxtext.input_pipeline.input_pipeline_interface:make_grain_train_iterator": (
        "config global_mesh process_indices file_instructions"
    ),
    "maxtext.input_pipeline.arrayrecord_utils:parse_arrayrecord_patterns": "data_file_pattern mixture_config_path",
    "maxtext.input_pipeline.grain_data_processing:_get_pipeline_fn": "config",
    "maxtext.input_pipeline.multihost_dataloading:_form_global_array": "path array global_mesh",
}


def attach(_: ModuleType) -> None:
    """Let MaxText's training loop join the run. Exits with one line if this release has another interface."""
    check_release("this release of MaxText", REQUIREMENT, INTERFACE, FIELDS)
    from atoll.integrations.maxtext.training import patch_training

    patch_training()
