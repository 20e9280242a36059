"""Recovery of a sharded job after workers have failed or joined. Start reading at `decisions`.

`interruption` begins a recovery, `restoring` reshards the last snapshot in host memory, and `state_loader` loads it
into the model and the optimizer. `shutdown` saves a checkpoint if the script can't continue.

`standby_swap` lets a replacement join the interrupted step; `standby_check` and `single_worker_recheck` verify its
gradients. `incomplete_groups` waits for the replacement of a model-parallel rank.
"""
