"""The private names of frameworks that the adapters rely on, and the methods that they replace whole.

Each adapter checks its declaration before the first step. `base/internals.py` explains the form.
"""

from elaswave.base.patches import Patch

ACCELERATE_INTERNALS = Patch(
    name="accelerate-internals",
    reads=("accelerate.state:{GradientState._set_sync_gradients, PartialState._prepare_backend}",),
    reason="The job decides where a step ends.",
    tested="accelerate",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

ACCELERATOR_INTERNALS = Patch(
    name="accelerator-internals",
    reads=(
        "accelerate.state:GradientState.{_add_dataloader, _remove_dataloader}",
        "accelerate.accelerator:Accelerator.{_models, _optimizers, _schedulers}",
        "accelerate.data_loader:DataLoaderDispatcher._drop_last",
        "torch.utils.data.dataloader:DataLoader._iterator",
    ),
    rewrites={
        "accelerate.accelerator:Accelerator._do_sync": ("9bc80037",),
        "accelerate.accelerator:Accelerator.backward": ("bc66b025",),
        "accelerate.accelerator:Accelerator.prepare_data_loader": ("097d2911",),
        "accelerate.accelerator:Accelerator.prepare_scheduler": ("a2af571e",),
    },
    reason="The elastic `Accelerator` assigns batches to workers, and accumulates their gradients.",
    tested="accelerate",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

ACCELERATOR_TP_INTERNALS = Patch(
    name="accelerator-tp-internals",
    rewrites={"accelerate.accelerator:Accelerator._prepare_tp": ("88383fb6",)},
    reason="Optimizers keep their parameters when a model with tensor parallelism is prepared.",
    tested="accelerate",
    switch="Only with an `Accelerator` whose `parallelism_config` has a `tp_size` above 1.",
)

TRAINER_INTERNALS = Patch(
    name="trainer-internals",
    reads=(
        "transformers.trainer:Trainer.{_init_training_state, _inner_training_loop, _prepare_for_training, "
        "_finalize_training, _move_model_to_device, _evaluate, _maybe_log_save_evaluate, _clip_grad_norm, "
        "_get_grad_norm, _get_learning_rate, _track_num_input_tokens, _get_num_items_in_batch, _get_dataloader, "
        "_save_checkpoint, _save, "
        "_save_optimizer_and_scheduler, _load_from_checkpoint, _load_optimizer_and_scheduler, _load_best_model, "
        "_tr_loss, _total_loss_scalar, _globalstep_last_logged, _initial_num_input_tokens_seen, _train_batch_size}",
        "transformers.training_args:TrainingArguments._n_gpu",
        "transformers.modeling_utils:PreTrainedModel._tp_size",
        "accelerate.state:GradientState.{_add_dataloader, _remove_dataloader}",
        "transformers.integrations.integration_utils:{WandbCallback._initialized, MLflowCallback._initialized}",
        "transformers.trainer:Trainer._initial_global_step",
    ),
    rewrites={"transformers.trainer:Trainer._run_epoch": ("2db5a393",)},
    reason="The job hands steps and batches to the Trainer's loop, and its counters to new workers.",
    tested="transformers",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

PRETRAINED_INTERNALS = Patch(
    name="pretrained-internals",
    reads=(
        "transformers.modeling_utils:PreTrainedModel._no_split_modules",
        "transformers.integrations.peft:PeftAdapterMixin._hf_peft_config_loaded",
    ),
    reason="A model is sharded by the blocks that it declares, and saved with or without its adapters.",
    tested="transformers",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

PEFT_INTERNALS = Patch(
    name="peft-internals",
    reads=(
        "peft.peft_model:PeftModel.{peft_config, save_pretrained}",
        "peft.utils.save_and_load:get_peft_model_state_dict",
    ),
    reason="A sharded model's adapters are gathered before they are saved or merged.",
    tested="peft",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

TRL_INTERNALS = Patch(
    name="trl-internals",
    reads=(
        "trl.trainer.sft_trainer:SFTTrainer.{_metrics, _total_train_tokens}",
        "trl.trainer.reward_trainer:RewardTrainer.{_metrics, _total_train_tokens}",
        "trl.trainer.grpo_trainer:GRPOTrainer.{_generate_and_score_completions, _prepare_inputs, _buffered_inputs, "
        "_step, _last_loaded_step, _logs, _metrics, _total_train_tokens}",
        "trl.trainer.rloo_trainer:RLOOTrainer.{_generate_and_score_completions, _prepare_inputs, _buffered_inputs, "
        "_step, _last_loaded_step, _logs, _metrics, _total_train_tokens}",
        "trl.trainer.distillation_trainer:DistillationTrainer.{_generate_and_score_completions, _prepare_inputs, "
        "_buffered_inputs, _step, _last_loaded_step, _logs, _metrics, _total_train_tokens}",
        "trl.trainer.dpo_trainer:DPOTrainer.{_metrics, _total_train_tokens}",
        "trl.trainer.kto_trainer:KTOTrainer.{_metrics, _total_train_tokens}",
    ),
    reason="Completions and metrics are shared between workers. Only the names of the trainer in use are checked.",
    tested="trl",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

LIGHTNING_INTERNALS = Patch(
    name="lightning-internals",
    reads=(
        "lightning.pytorch.trainer.trainer:Trainer.{_accelerator_connector, _checkpoint_connector, _data_connector, "
        "_logger_connector, _run_sanity_check}",
        "lightning.pytorch.trainer.setup:_init_debugging_flags._val_check_time_interval",
        "lightning.pytorch.trainer.connectors.accelerator_connector:_AcceleratorConnector._layer_sync",
        "lightning.pytorch.trainer.connectors.data_connector:{_get_distributed_sampler, _parse_num_batches, "
        "_request_dataloader, _DataConnector._resolve_sampler, _DataConnector._requires_distributed_sampler}",
        "lightning.pytorch.strategies.ddp:DDPStrategy.{_process_group_backend, _configure_launcher}",
        "lightning.fabric.strategies.ddp:DDPStrategy.{_process_group_backend, _configure_launcher, "
        "_backward_sync_control}",
        "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector._loaded_checkpoint",
        "lightning.pytorch.core.module:LightningModule.{_current_fx_name, _device, _device_mesh, "
        "_metric_attributes, _on_before_batch_transfer}",
        "lightning.pytorch.loops.loop:_Loop.{_restarting, _loaded_from_state_dict, _resuming_from_checkpoint}",
        "lightning.pytorch.loops.fit_loop:_FitLoop.{_combined_loader, _combined_loader_states_to_load, _data_fetcher, "
        "_data_source, _can_stop_early}",
        "lightning.pytorch.trainer.connectors.logger_connector.result:_ResultMetric._forward_cache",
        "lightning.pytorch.loops.training_epoch_loop:_TrainingEpochLoop.{_results, _broadcast_sigterm_tensor, "
        "_build_kwargs, _should_accumulate, _should_check_val_epoch, _should_check_val_fx}",
        "lightning.pytorch.loops.optimization.automatic:_AutomaticOptimization._make_closure",
        "lightning.pytorch.loops.optimization.closure:AbstractClosure._result",
        "lightning.pytorch.loops.evaluation_loop:_EvaluationLoop.{_results, _combined_loader, _stage, "
        "_seen_batches_per_dataloader, _on_evaluation_model_eval, _on_evaluation_model_train, _on_evaluation_start, "
        "_on_evaluation_end, _print_results}",
        "lightning.pytorch.callbacks.early_stopping:EarlyStopping._evaluate_stopping_criteria",
        "lightning.pytorch.trainer.connectors.logger_connector.logger_connector:_LoggerConnector.{_callback_metrics, "
        "_logged_metrics, _progress_bar_metrics}",
        "lightning.pytorch.utilities.data:{_is_dataloader_shuffled, _update_dataloader}",
        "lightning.fabric.utilities.data:{_set_sampler_epoch, _update_dataloader}",
        "torch.utils.data.dataloader:DataLoader._iterator",
        "torch.nn.modules.batchnorm:_BatchNorm",
        "lightning.fabric.fabric:Fabric._get_distributed_sampler",
        "lightning.pytorch.loggers.csv_logs:CSVLogger._save_dir",
        "lightning.fabric.loggers.csv_logs:CSVLogger.{_root_dir, _version, _experiment}",
        "lightning.fabric.loggers.tensorboard:TensorBoardLogger.{_root_dir, _version, _experiment}",
        "lightning.pytorch.loggers.mlflow:MLFlowLogger._run_id",
        "lightning.pytorch.plugins.precision.precision:Precision._wrap_closure",
        "lightning.pytorch.strategies.fsdp:FSDPStrategy.{_state_dict_type, _activation_checkpointing_kwargs}",
        "lightning.pytorch.strategies.model_parallel:ModelParallelStrategy.{_data_parallel_size, "
        "_tensor_parallel_size, _save_distributed_checkpoint}",
        "lightning.fabric.strategies.strategy:Strategy._convert_stateful_objects_in_state",
        "lightning.fabric.strategies.fsdp:FSDPStrategy.{_state_dict_type, _activation_checkpointing_kwargs, "
        "_fsdp_kwargs}",
        "lightning.fabric.strategies.fsdp:_move_torchmetrics_to_device",
        "lightning.fabric.strategies.model_parallel:ModelParallelStrategy.{_data_parallel_size, _tensor_parallel_size,"
        " _save_distributed_checkpoint, _parallelize_fn}",
        "lightning.fabric.utilities.init:_materialize_distributed_module",
        "lightning.fabric.wrappers:_FabricOptimizer",
    ),
    rewrites={
        "lightning.pytorch.strategies.ddp:DDPStrategy.setup": ("94e5bd82",),
        "lightning.pytorch.strategies.ddp:DDPStrategy._setup_model": ("2d79546d",),
        "lightning.pytorch.strategies.ddp:DDPStrategy.setup_distributed": ("fc3b0e09",),
        "lightning.fabric.strategies.ddp:DDPStrategy._setup_distributed": ("bcbd1caa",),
        "lightning.fabric.strategies.ddp:DDPStrategy._set_world_ranks": ("ca74243c",),
        "lightning.pytorch.strategies.strategy:Strategy.optimizer_step": ("f5400f56",),
        "lightning.pytorch.strategies.strategy:Strategy.load_optimizer_state_dict": ("b614ac7f",),
        "lightning.pytorch.strategies.strategy:Strategy.save_checkpoint": ("e7a5693a",),
        "lightning.pytorch.strategies.strategy:Strategy.remove_checkpoint": ("2af4c160",),
        "lightning.pytorch.strategies.strategy:Strategy.teardown": ("6448321b",),
        "lightning.fabric.strategies.strategy:Strategy.save_checkpoint": ("82299a89",),
        "lightning.fabric.strategies.strategy:Strategy.load_checkpoint": ("cc122e09",),
    },
    reason=(
        "A new worker gets the position, metrics and loggers of the others. Sharding is read from the script's "
        "strategy."
    ),
    tested="lightning",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

TORCHTITAN_INTERNALS = Patch(
    name="torchtitan-internals",
    reads=(
        "torchtitan.trainer:Trainer.Config._owner",
        "torchtitan.components.checkpointer:CheckpointManager.{_should_save, _find_load_step, _create_checkpoint_id, "
        "_save, _load}",
    ),
    rewrites={
        "torchtitan.trainer:Trainer.train": ("8421ef35",),
        "torchtitan.trainer:Trainer.train_step": ("cfb183ae",),
    },
    reason="The job runs torchtitan's loop, and decides when a checkpoint is written.",
    tested="torchtitan",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

AUTOMODEL_INTERNALS = Patch(
    name="automodel-internals",
    reads=(
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction.{_forward_backward_step, "
        "_maybe_collect_garbage, _load_checkpoint_tracked_state, _get_dp_group, _get_dp_group_size, _get_dp_rank}",
        "nemo_automodel.recipes.llm.train_ft:{_count_label_tokens, _get_model_name, _get_loss_ignore_index}",
        "nemo_automodel.recipes._dist_utils:parse_distributed_section",
        "nemo_automodel.components.loggers.metric_logger:MetricLogger._fp",
        "nemo_automodel.components.moe.layers:Gate._cumulative_expert_load",
        "nemo_automodel.components.checkpoint._backports.filesystem:{_StorageInfo, _StoragePrefix}",
        "nemo_automodel.components.checkpoint.stateful_wrappers:_set_peft_state_dict",
        "nemo_automodel.components.moe.megatron.moe_utils:MoEAuxLossAutoScaler.main_loss_backward_scale",
        "nemo_automodel.components.models.deepseek_v41.model:DeepseekV41ForCausalLM._nemo_prepare_model_owned_dtensors",
    ),
    rewrites={
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction.run_train_validation_loop": (
            "48e8624a",
        ),
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction._run_train_optim_step": (
            "32a8f8af",
        ),
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction._run_validation_epoch": (
            "8d5dfc95",
        ),
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction._create_distributed_setup": (
            "6232f37b",
        ),
    },
    reason="The job runs the recipe's loop.",
    tested="nemo-automodel",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)
