"""The engine for a script's own training loop whose model FSDP2 has sharded: no worker has the whole state.

Start reading at `engine`. Most uses of torch's private names are in `fsdp` and `torch_patches`.

A unit is a group of parameters that FSDP2 gathers together. Tensors are sharded along dimension 0, so a local shard is
a range of rows. A worker's flat shard has the bytes of all its local shards, one after another. In a stored state, a
placeholder (mark) stands for each sharded tensor, and a `ShardedLeaf` describes it. Partners are the workers of one
model-parallel group. A function that is called collective must be called by all workers that have the state.

To follow a topic, read:

- A step: `engine` has its course, `models` connects FSDP2's units, `collectives` communicates for them, and `commit`
  takes the snapshot.
- A snapshot: `split_state` takes the sharded tensors out of a state, `flat_shards` packs them, and `shard_versions`
  describes the result. `copy_routes` chooses who keeps copies, `state/zero/ring` places them, and `snapshots` holds
  them.
- A snapshot during the next step: `ahead` decides which steps wait, and takes a pending one back; `transit` moves its
  chunks.
- A recovery: `interruption` begins it, `recovery` decides, `restoring` reshards the snapshot, and `installing` loads
  it. `headroom` decides whether larger shards fit, `swap` lets a replacement join the interrupted step, and `endings`
  saves if the script can't go on.
- A model-parallel group: `grid` places it, `carried_group` has its collectives, `mixed_gradients` weighs its losses,
  and `vacancy` waits for a worker that it lacks.
"""
