"""The fields of MaxText's config that Atoll uses. A release that lacks one is refused, or a check could lapse."""

SETTINGS = """
    decoder_block attention_type num_query_heads num_kv_heads head_dim mlp_activations mlp_activations_limit add_bos
    add_eos normalization_layer_epsilon normalize_embedding_logits sliding_window_size chunk_attn_window_size
    attn_logits_soft_cap final_logits_soft_cap use_qk_norm use_untrainable_positional_embedding rope_type rope_use_scale
    rope_linear_scaling_factor rope_min_timescale rope_max_timescale local_rope_max_timescale global_rope_max_timescale
    global_rope_proportion local_rope_proportion rope_factor mscale rope_interleave rope_attention_scaling
    num_experts_per_tok norm_topk_prob routed_scaling_factor routed_score_func n_routing_groups topk_routing_group
    original_max_position_embeddings beta_fast beta_slow rope_truncate partial_rotary_factor nope_layer_interval
    temperature_tuning
"""
"""Settings that change what the weights mean, and so must be equal at all sites."""
HYPERPARAMETERS = "learning_rate adam_b1 adam_b2 adam_eps adam_weight_decay"
"""The values of the optimizer that belong to the plan."""
UNTESTED = """
    enable_diloco elastic_enabled enable_single_controller colocated_python_data_input using_pipeline_parallelism
    parameter_memory_host_offload optimizer_memory_host_offload enable_emergency_checkpoint enable_rampup_batch_size
    enable_multi_tier_checkpointing skip_step_on_spikes trainable_parameters_mask compiled_trainstep_file use_sft
    use_dpo use_multimodal load_full_state_path grain_use_elastic_iterator retry_dropless_first_steps
    use_tunix_gradient_accumulation selective_host_offload
"""
"""Modes that Atoll refuses, because they are not tested with it."""
_OTHERS = """
    adam_eps_root checkpoint_dir data_shuffle_seed dataset_type
    enable_checkpointing enable_data_shuffling expansion_factor_real_data global_batch_size_to_load
    global_batch_size_to_train_on gradient_accumulation_steps grain_file_type grain_index_storage_option
    grain_num_threads grain_prefetch_buffer_size grain_shuffle_buffer_size grain_train_files
    grain_train_mixture_config_path hf_access_token load_parameters_path lora max_target_length metrics_dir
    micro_batch_size_to_train_on moe_dropless_fallback mu_dtype num_vocab_tiling opt_type per_device_batch_size
    quantization source_checkpoint_layout steps tensorboard_dir tokenize_train_data train_data_columns wandb_run_name
"""
FIELDS = {"maxtext.configs.types:MaxTextConfig": f"{SETTINGS} {HYPERPARAMETERS} {UNTESTED} {_OTHERS}"}
