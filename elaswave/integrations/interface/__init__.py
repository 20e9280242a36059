"""What every adapter builds on: the job, the launcher, and the world that a script sees; see docs/extending.md.

An adapter uses:

- `framework_loop` to set the job up, and `runtime.Runtime(job)` for its steps.
- `checkpointing` to save and resume, and `catching_up` for a new worker.
- `launched` for the process: `hide_launcher` keeps a framework from making a process group, and gives it that of the
  job's ranks; `join` returns the job.
- `launched.role` for the main worker: `claim_main_task` before logging or writing, `follow_job` for a callback at a
  takeover, and `tell` for a warning.
- `launched.world` for world size and rank, with its `collectives` and `barriers`; `launched.local_ranks` within a node.
- `launched.rank_loading` to load data as a rank, and `launched.evaluations` for the evaluations in a script's loops.
- `wrapped_models.offer_module` for `model.module`, where the framework would have wrapped the model.
- `loops.batchwise.BatchwiseTraining` and `loops.prepared_loader.Loader` for the whole loop, if the script itself
  iterates over a loader, as with Accelerate.
- `evaluation.rounds.Rounds` for an evaluation with one batch for each rank at a time, and true collectives in these.
- `evaluation.shared_outputs.SharedOutputs` for forward passes of a framework's evaluation, shared by the workers.

`tests/unit/integrations/test_adapter_interface.py` lists the utilities that an adapter may import besides. Only the
code that translates sharding for an engine is exempt. NeMo Automodel needs another environment, and DeepSpeed's engine
runs no unedited script, so these two have their own tests in place of the adapters' contract.

To follow a topic, read:

- A rank's own loader: `own_loaders` decides whether each rank needs one, and `script/data/rank_loaders` reads them.
- A barrier: `barriers`. Work that ranks divide: `divided_work`, and `rank_tasks` for a lost part.
- A collective: `collectives` takes the call, and gives one in a batch to `script/loop/batch_collectives`.
- A script's evaluation: `loops/shares` decides where each rank has its share, and `loops/prepared_loader` hands out the
  batches.
- A framework's evaluation: `evaluation/rounds`, and `evaluation/rounds_outside` before and after a training. Its
  batches are in `trainer/evaluation` and `lightning/validation_round`.
"""
