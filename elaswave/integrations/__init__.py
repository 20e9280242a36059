"""Elastic versions of what scripts import from transformers, Accelerate, Lightning and DeepSpeed.

They reach their job and the launcher through `interface/`. `launch/unedited/` puts them into
scripts that don't import elaswave.

docs/differences.md says where a script differs from one under torchrun.
`tests/equivalence/integrations/test_adapter_contract.py` compares weights, counts and logged numbers with those of the
stock libraries, with a kill, a stop and a resume. These things are tested to be the same, for all four frameworks:

- `drop_last` drops the samples that don't fill a batch on every worker, for data with a length and torch's own
  `BatchSampler`.
- A rate may be scaled by the world size, and work guarded by a rank, also by `RANK` and `LOCAL_RANK` in the
  environment.
- Collectives in a batch have their gradients, so a loss may use the samples of other ranks; also with a sharded model.
- A dataset's `set_epoch` is called, or left to the script.

For the Trainer and TRL:

- `split_batches` divides each batch among the ranks, and `ignore_data_skip` begins the epoch again.
- `average_tokens_across_devices=False` averages over the tokens of each process. An overridden `compute_loss` that
  ignores `num_items_in_batch` is averaged over batches.
- An overridden `get_batch_samples` gets its rank's batches of a step, and may call collectives. An overridden
  `save_model` runs on every rank.
- An evaluation has the same batches, filled last round, `eval_loss`, predictions and metrics, also before and after
  `train()`. `prediction_step` runs once for each batch, and may call collectives.
- TRL logs the metrics of rank 0.

For Accelerate and Fabric, also with a sharded model:

- Each rank has its batches, its own sums and its share of an evaluation, also of a stream, and before or after the
  training.
- With Accelerate, `skip_first_batches` and `gradient_state.end_of_dataloader` work. The gradient of an epoch's shorter
  last step is divided by the full number of accumulated batches, unless the script calls `weigh`.

For Lightning:

- The gradient of an epoch's shorter last step is divided by the full number of accumulated batches.
- A training loader without `shuffle=True` is shuffled, unless it has a `batch_sampler`.
- `limit_train_batches`, `limit_val_batches`, `limit_test_batches`, `num_sanity_val_steps` and `val_check_interval`
  count a worker's batches.
- The fit loop's counters, a scheduler's `frequency`, and the hooks around `zero_grad`, `backward` and the optimizer's
  step are the same. So is `self.log` with `sync_dist=True` and a sum, maximum or minimum.
- Each rank has its own validation, test and sanity check, with torchmetrics and `self.all_gather`; also with a sharded
  model, and before and after `fit`, unless the script names the strategy `elaswave`.
- If the ranks differ in a monitored value, any can stop the training, and a checkpoint needs all to improve.
"""
