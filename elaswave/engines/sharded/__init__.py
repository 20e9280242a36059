"""The engine for a training loop whose model FSDP2 has sharded: no worker has the full state.

Start reading at `engine`, which has the calls of the loop in their order. Then read `snapshots/commit` and
`recovery/decisions`. Each folder's `__init__` says how its files work together.

A step:

    forward, backward ------> optimizer.step() ------> commit
    all-gather the weights    update the local shard   digest the local shard, copy it to host
    reduce the gradients                               memory, and give a peer a copy
    (collectives/, gradients/)    (optimizers/)        (snapshots/)

A recovery, after the second of three workers has failed:

    worker    owns    has a copy of          owns afterwards
    0         A       C                      A, first half of B
    1         B       A              x
    2         C       B                      second half of B, C

    end the step with ------> agree on the last ------> reshard it in ------> load it, and
    invalid values            complete snapshot         host memory           repeat the step
    (recovery/interruption)   (recovery/decisions)      (recovery/restoring)  (recovery/state_loader)

Terms:

- A unit is a group of parameters that FSDP2 gathers together, its `FSDPParamGroup`.
- A worker's flat shard has the bytes of all its local shards, one after another. Its shard id is its rank within its
  replica.
- The common state is a state dict with a placeholder for each sharded tensor, so it is equal on all workers. A
  `ShardedTensorInfo` describes each such tensor.
- `mp_size` is the size of a model-parallel group: the workers that tensor, context and expert parallelism join.
- Registered objects are those that the script has passed to `job.keep`.
- A function that is called collective must be called by all workers that have the state.

Most uses of torch's private names are in `fsdp/` and `torch_patches`.
"""
