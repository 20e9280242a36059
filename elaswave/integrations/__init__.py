"""Elastic versions of what scripts import from transformers, Accelerate, Lightning and DeepSpeed.

They reach their job and the launcher through `interface/`; see docs/extending.md. `launch/unedited/` puts them into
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

## Limits (frameworks): Toolkits that have been tried

Six toolkits were chosen before their code was read, and run with tiny models on two CPU workers. "Elastic" means that a
replacement of the killed main worker joined, and that the job finished.

- Chronos 3.0.0 (Trainer) and anomalib 2.9.0 (Lightning) were elastic at the first try.
- scvi-tools 1.4.2 (Lightning): its replacements crashed, and it is elastic now. Its logger keeps `model.history` in the
  main worker's memory, so that history lacks some epochs before the kill.
- LightlyTrain 0.18.0 (Fabric) crashed at its first checkpoint, and is elastic now. The replacement may warn of
  variables that it can't verify.
- PyLate 1.6.0 (Trainer) fell back, and is elastic now.
- imagen-pytorch 2.1.0 (Accelerate) still falls back, as it calls `backward` several times for one batch. It doesn't
  resume by itself, so the job is stopped after a failure.

These toolkits have also run on two CPU workers, but are not part of `make toolkits`:

- Chemprop 2.3.1 is elastic. A new worker replays all steps.
- NequIP 0.19.1 is elastic. A replacement's training metrics lack their latest maxima.
- denoising-diffusion-pytorch 2.3.4 is elastic, and is the only one whose bits were compared. They were the same, also
  in a tiny model's averaged weights. Only its main worker has those weights, so above 1 MB they start over if that
  worker fails.
- open-instruct e6c3044 is elastic, as `finetune.py` with ZeRO-3.
- uni2ts 8d2a08d is elastic in pre-training, where a replacement gets the job's seed.
- FlagEmbedding 1.4.2 with `negatives_cross_device` falls back, as its model stores its rank. It doesn't resume by
  itself, so the job is stopped after a failure, where torchrun trains again from step 1.
- alignment-handbook 925acdf and open-r1 1416fa0 with DDP fall back, as they pin transformers 4. On CPUs, that release
  can't load its checkpoint after a failure, with or without ElasWave.
"""
