"""What every adapter builds on: the job, the launcher, and the world that a script sees.

No adapter touches a job's member, loop or engine. `torchtitan/trainer.py` is a short example. An adapter uses:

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

These functions take the job as their first argument, and so does the constructor of `Runtime`:

- To set up and close the loop, `framework_loop` has `config`, `choose_engine`, `follow_framework`, `vouch_for`,
  `trackers`, `drop_read_ahead`, `leave_loop`.
- To know where a worker is, `runtime.Runtime` has `step_is_abandoned`, `step_is_logged`, `is_between_batches`,
  `is_before_update`, `batch_in_step`.
- To compute a step, `runtime.Runtime` has `pause_between_rounds`, `is_pause`, `reseed`, `once`, `seed_as_batch`,
  `count_first`, `load_ahead`, `is_in_filler`, `only_gathers_values`, `cut_batch_short`, `skip_replayed_batch`,
  `scale_gradients`.
- To spread a step over the iterations of a framework's loop, `runtime.Runtime` has `is_own_batch`, `batch_of_own_rank`,
  `opening_round`.
- To save and resume, `checkpointing` has `has_entered`, `state`, `resume`, `may_resume`, `marks_of_run`,
  `may_load_by_rank`, `planned_steps_of_run`, `own_folder`, `confirm_owner`, `advise`, `run_name`, `saved_step`,
  `note_saved_step`.
- To restart after the training, `checkpointing` has `keep_last_state`, `keep_trained_weights`.
- To let a new worker catch up, `catching_up` has `is_catching_up`, `has_begun_with_all`, `has_caught_up`,
  `evaluate_once`, `unrecorded`, `logged`, `logged_norm`, `hold`, `capture_before_loop`.

With a sharded model, a failure undoes the whole step, so save nothing while `step_is_abandoned`. On GPUs the job may
repeat the step before, too, so log only if `step_is_logged`. `ShardedRuntime` adds:

- for the setup, `join`, `for_shapes` and `allow_syncs_within_batch`;
- for an auxiliary loss, `scale_injected_gradients`;
- for checkpoints, `on_stop`, `gather_at_stop`, `write_together`, `confirm_workers`, `note_last_step`, `wait_for_saves`
  and `replace_lost_save`.

To test the adapter, add a function to `tests/support/scripts/parity_script.py`, and its name to `ADAPTERS` in
`tests/equivalence/integrations/test_adapter_contract.py`. The script must match the stock library although its main
worker is killed. After a stop, it must resume in one process to bitwise identical weights.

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
