"""The fields of Megatron's config that Atoll uses. A release that lacks one is refused, or a check could lapse."""

MODEL_SETTINGS = (
    "position_embedding_type rotary_percent rotary_base rope_scaling rope_scaling_factor seq_len_interpolation_factor"
)
_COMMON_LAYER_SETTINGS = """
    num_attention_heads num_query_groups kv_channels softmax_scale softmax_type attn_logit_softcapping window_size
    window_attn_skip_freq normalization layernorm_epsilon layernorm_zero_centered_gamma qk_l2_norm no_rope_freq
    apply_residual_connection_post_layernorm gated_linear_unit activation_func glu_linear_offset rotary_interleaved
    activation_func_clamp_value mup_embedding_mult mup_output_mult moe_router_topk moe_router_num_groups
    moe_router_group_topk moe_router_pre_softmax moe_router_topk_scaling_factor moe_router_score_function
    moe_apply_probs_on_input moe_mlp_glu_interleave_size
"""
_LATENT_ATTENTION_SETTINGS = "rope_type rotary_scaling_factor mscale mscale_all_dim"
LAYER_SETTINGS = f"{_COMMON_LAYER_SETTINGS} {_LATENT_ATTENTION_SETTINGS}"
"""These and MODEL_SETTINGS change what the weights mean, and so must be equal at all sites."""

_UNTESTED_OPTIMIZER = """
    use_precision_aware_optimizer optimizer_cpu_offload optimizer_cuda_graph use_layer_wise_distributed_optimizer
    embedding_min_norm overlap_param_gather_with_optimizer_step
"""
_UNTESTED_DDP = "fp4_param_gather use_megatron_fsdp"
_UNTESTED_LAYERS = "qk_clip dynamic_context_parallel sequence_packing_scheduler"
_UNTESTED_TRAINING = "rampup_batch_size step_batch_size_schedule iterations_to_skip"
_UNTESTED_CHECKPOINTS = "non_persistent_ckpt_type"
_UNTESTED_ARGUMENTS = "use_torch_fsdp2 phase_transition_iterations train_full_dataset moe_use_upcycling"
"""These exist only on the command line, so a release that renames one goes unnoticed."""
UNTESTED = (
    f"{_UNTESTED_OPTIMIZER} {_UNTESTED_DDP} {_UNTESTED_LAYERS} {_UNTESTED_TRAINING} {_UNTESTED_CHECKPOINTS} "
    f"{_UNTESTED_ARGUMENTS}"
)
"""Modes that Atoll refuses, because they are not tested with it."""

HYPERPARAMETERS = "lr min_lr weight_decay adam_beta1 adam_beta2 adam_eps"
"""The values of the optimizer that belong to the plan."""

FIELDS = {
    "megatron.training.config.container:PretrainConfigContainer": (
        "train validation model optimizer scheduler data ddp logger checkpoint"
    ),
    "megatron.training.config.training_config:TrainingConfig": (
        "train_iters train_samples global_batch_size micro_batch_size decrease_batch_size_if_needed exit_signal "
        f"exit_signal_handler {_UNTESTED_TRAINING}"
    ),
    "megatron.training.config.training_config:ValidationConfig": "skip_train full_validation",
    "megatron.training.config.training_config:SchedulerConfig": (
        "override_opt_param_scheduler use_checkpoint_opt_param_scheduler"
    ),
    "megatron.training.config.training_config:LoggerConfig": "tensorboard_dir wandb_exp_name",
    "megatron.training.config.training_config:CheckpointConfig": (
        f"load save finetune pretrained_checkpoint ckpt_step load_optim save_optim {_UNTESTED_CHECKPOINTS}"
    ),
    "megatron.training.models.gpt:GPTModelConfig": f"transformer make_vocab_size_divisible_by {MODEL_SETTINGS}",
    "megatron.core.transformer:TransformerConfig": (
        "fp16 cuda_graph_impl tensor_model_parallel_size virtual_pipeline_model_parallel_size tp_comm_overlap "
        f"microbatch_group_size_per_vp_stage {_UNTESTED_LAYERS} {_COMMON_LAYER_SETTINGS}"
    ),
    "megatron.core.transformer:MLATransformerConfig": _LATENT_ATTENTION_SETTINGS,
    "megatron.core.optimizer:OptimizerConfig": f"optimizer {HYPERPARAMETERS} {_UNTESTED_OPTIMIZER}",
    "megatron.core.distributed:DistributedDataParallelConfig": _UNTESTED_DDP,
}
