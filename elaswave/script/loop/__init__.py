"""A training loop that the script writes itself, whether every worker has the whole model or a shard of it.

`membership/entry` leads into a loop, `loop` goes from step to step, and `steps/step` through the batches of one.
`engine` says what they need of an engine. Each folder's `__init__` says where to begin there.

Some topics reach into other packages:

- A rank's variables and waits: `ranks/ranks` decides and waits, by `core/waiting`. `ranks/rank_snapshots` passes on
  what `variables/own_values` captures, and `replay/rank_catch_up` is the replacement's side. `ranks/sharded_ranks` does
  both for a sharded model, or restarts all workers.
- The main worker's successor: `succession` in `main_worker` and in `control/primary`, and `launch/worker/successor`.
  Without one, `main_worker/main_restart` and `core/main_worker` restart all workers.
- Silent data corruption: `checks/rechecks` compares; in `core/recheck`, `verdict` decides, and `rollback` rolls back.
"""
