"""Megatron's `pretrain` as a learner. Its interface changes with every release, so this module checks that first."""

from __future__ import annotations

import sys

from atoll.integrations.program import check_release

INTERFACE = {
    "megatron.training.training:pretrain": "cfg_container train_valid_test_dataset_provider model_type",
    "megatron.training.training:get_canonical_lr_for_logging": "param_groups",
    "megatron.training.training:build_pretraining_data_loader": "dataset consumed_samples",
    "megatron.training.callbacks:Callback.on_data_init_start": "context",
    "megatron.training.callbacks:normalize_callbacks": "callbacks",
    "megatron.core.optimizer:MegatronOptimizer.quantize_and_sync_model_params_from_main_params": "",
    "megatron.core.optimizer:DistributedOptimizer._get_model_param_range_map": "param",
    "megatron.core.datasets.gpt_dataset:GPTDataset._get_num_tokens_per_epoch": "",
}


def attach() -> None:
    """Let `pretrain` join the run. Exits with one line if this release has another interface."""
    version = getattr(sys.modules.get("megatron.core"), "__version__", "of an unknown version")
    check_release(f"Megatron {version}", "megatron-core==0.21.0", INTERFACE)
    from atoll.integrations.megatron.training import patch_pretrain

    patch_pretrain()
