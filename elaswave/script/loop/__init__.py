"""A training loop that the script writes itself, whether every worker has the whole model or a shard of it.

`membership/entry` leads into a loop, `loop` goes from step to step, and `steps/step` through the batches of one.
`engine_hooks` says what they need of an engine, and `ranks` what they ask of a framework's ranks, which the add-on
supplies. Each folder's `__init__` says where to begin there.

The loop has three layers, each a base class of the next: `core`, `checked` and `loop`. A part knows only the layer that
it is built on, and gets the other parts that it needs when it is made.

Some topics reach into other packages:

- The main worker's successor: `succession` in `main_worker` and in `control/primary`, and `launch/worker/successor`.
  Without one, `main_worker/main_restart` and `core/main_worker` restart all workers.
- Silent data corruption: `checks/rechecks` compares; in `core/recheck`, `verdict` decides, and `rollback` rolls back.
"""
