"""A training loop that the script writes itself, whether every worker has the whole model or a shard of it.

`entry` leads into a loop, `loop` goes from step to step, and `step` through the batches of one.
`engine` says what they need of an engine.

To follow further topics, read:

- A rank's variables and waits: `ranks` decides and waits, by `core/waiting`. `rank_snapshots` passes on what
  `variables/own_values` captures, and `replay/rank_catch_up` is the replacement's side. `sharded_ranks` does both for a
  sharded model, or restarts all workers.
- A collective in a batch: `batch_collectives` exchanges the values, or finds them by `passes`.
- Hooks between batches: `round_hooks` pauses the step.
- A wait for the main worker: `main_tasks` decides who waits, and `main_progress` carries the answer.
- The main worker's successor: `succession` here and in `control/primary`, and `launch/worker/successor`. Without one,
  `main_restart` and `core/main_worker` restart all workers.
- Silent data corruption: `rechecks` compares; in `core/recheck`, `verdict` decides, and `going_back` rolls back.
"""
