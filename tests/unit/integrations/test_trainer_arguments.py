"""Every training argument has been looked at: none is ignored by accident."""

import dataclasses

import pytest
from support.lazy import Lazy

from elaswave.errors import ConfigError

transformers = Lazy("transformers")
arguments = Lazy("elaswave.integrations.trainer.arguments")

READ_BY_ADAPTER = (
    "ddp_broadcast_buffers",
    *("per_device_train_batch_size", "gradient_accumulation_steps", "average_tokens_across_devices"),
    *("seed", "data_seed", "dataloader_drop_last", "ignore_data_skip", "logging_nan_inf_filter", "eval_on_start"),
    *("output_dir", "save_strategy", "save_on_each_node", "save_only_model", "load_best_model_at_end"),
    *("accelerator_config", "parallelism_config", "fsdp", "fsdp_config", "deepspeed", "ddp_timeout"),
)
"""The adapter applies these, as their code in transformers is replaced, or depends on the number of processes."""

READ_BY_TRAINER = (
    *("num_train_epochs", "max_steps", "learning_rate", "lr_scheduler_type", "lr_scheduler_kwargs", "warmup_steps"),
    *("optim_args", "optim_target_modules", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"),
    "max_grad_norm",
    *("label_smoothing_factor", "neftune_noise_alpha", "label_names", "remove_unused_columns", "length_column_name"),
    *("use_cpu", "bf16", "fp16", "bf16_full_eval", "fp16_full_eval", "tf32", "full_determinism", "use_cache"),
    *("activation_checkpointing", "activation_checkpointing_kwargs", "gradient_checkpointing"),
    *("gradient_checkpointing_kwargs", "torch_compile", "torch_compile_backend", "torch_compile_mode"),
    *("use_liger_kernel", "liger_kernel_config", "torch_empty_cache_steps", "debug", "skip_memory_metrics"),
    *("logging_strategy", "logging_steps", "logging_first_step", "include_num_input_tokens_seen", "log_level"),
    *("log_level_replica", "disable_tqdm", "report_to", "run_name", "project", "trackio_space_id"),
    *("trackio_bucket_id", "trackio_static_space_id", "eval_strategy", "eval_steps", "eval_delay"),
    *("per_device_eval_batch_size", "prediction_loss_only", "eval_do_concat_batches", "eval_use_gather_object"),
    *("eval_accumulation_steps", "include_for_metrics", "batch_eval_metrics", "metric_for_best_model"),
    *("greater_is_better", "save_steps", "save_total_limit", "restore_callback_states_from_checkpoint"),
    *("push_to_hub", "hub_token", "hub_private_repo", "hub_model_id", "hub_strategy", "hub_always_push"),
    *("hub_revision", "do_train", "do_eval", "do_predict", "resume_from_checkpoint"),
    *("dataloader_num_workers", "dataloader_pin_memory", "dataloader_persistent_workers"),
    *("dataloader_prefetch_factor", "dataloader_multiprocessing_context"),
)
"""transformers' own code applies these, in the same way on any number of processes."""

WITHOUT_EFFECT = (
    *("ddp_find_unused_parameters", "ddp_bucket_cap_mb", "ddp_static_graph", "ddp_backend"),
    *("local_rank", "dataloader_in_order", "log_on_each_node"),
)
"""These tune DDP, let batches overtake each other, or repeat the log."""


def test_every_argument_is_accounted_for():
    fields = {field.name for field in dataclasses.fields(transformers.TrainingArguments) if field.init}
    assert not fields - {*arguments.REFUSED, *READ_BY_ADAPTER, *READ_BY_TRAINER, *WITHOUT_EFFECT}


@pytest.mark.parametrize(
    ("options", "variables", "named"),
    [
        ({"accelerator_config": {"split_batches": True}}, {"ELASWAVE_WORKERS": "2"}, "split_batches"),
        ({"save_on_each_node": True}, {"ELASWAVE_RANKS_PENDING": "1"}, "save_on_each_node"),
    ],
)
def test_an_argument_is_refused_only_where_it_would_change_the_result(options, variables, named, monkeypatch, tmp_path):
    args = transformers.TrainingArguments(str(tmp_path), use_cpu=True, **options)
    arguments.check_arguments(args)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=named):
        arguments.check_arguments(args)
