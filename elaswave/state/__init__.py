"""The state of a training, whatever the engine: sums, digests, shards with their copies, and checkpoints."""

EXPORTS = {
    "checkpoint.damage": "report_damage",
    "checkpoint.export": "CommonState export export_universal finish kinds_of model_states newest prune "
    "read_universal_into settings_of unfinished_path write_parameter write_safetensors",
    "checkpoint.folders": "AUTO CONFIG_RATES DamageCheck KEPT_FILE MANIFEST_FILE Manifest Outcome RESUME_SETTING "
    "SUBFOLDER check_manifest find_resumable folder_of_job is_milestone is_remote "
    "is_whole_archive list_checkpoints newest_by_pointer newest_of_run of_training parse_path "
    "path_of_step prune read_manifest remove resolve run_of runs_before step_of",
    "checkpoint.kept_file": "read save weights_in write",
    "checkpoint.tensors": "CheckpointPart Span pieces read_buffers read_into write",
    "max_norm": "NormLimit changed_rows limit_of renormalize renormalize_in_shard",
    "numerics.audit": "SumAudit SumDigests",
    "numerics.collectives": "CollectiveGroup",
    "numerics.digests": "Digests combine digest digest_of_all first_difference flat impression start_digest_of_all",
    "numerics.flat_sums": "Accumulator MagnitudeReader add_exactly convert_all divisor_on dtype_of_sums to_float",
    "numerics.norm": "LIMBS clip_scale learning_rate limbs_of norm_from_limbs rate_at square_sums",
    "numerics.scales": "Exponents FIRST Scaled Scales bound_of computes_again decode encode top_of",
    "numerics.sums": "Sums largest_of_workers magnitudes_as_json make_sums",
    "numerics.threads": "are_flushed can_flush end_pools flush pin_threads",
    "rng": "GENERATOR_TYPES GLOBAL_GENERATORS SavedStates Streams key_of restoring seed seed_global set_state "
    "state_of state_text",
    "states": "IMMUTABLE_TYPES ShardedLeaf WHOLE as_text as_text_or_shapes broadcast copy_state from_text "
    "is_immutable is_storable marked_leaves on_host pack replace_marks send_to storable unpack",
    "zero.adamw": "AdamW",
    "zero.layout": "Bucket Layout Range addends count cut diff route supply",
    "zero.optimizer": "DeviceOptimizer FRESH ShardedOptimizer as_float make_shard",
    "zero.pool": "DeviceExchange Pool ShardCopy",
    "zero.remap": "Part Remap",
    "zero.ring": "LostState RestorePlan ShardOffer at_risk choose holders",
    "zero.schema": "ChooseOptions Groups MASTER MakeOptimizer Options Schema UpdateRule discover groups_by_choice "
    "groups_by_decay make_groups maker_of options_of tiny_optimizer",
}
