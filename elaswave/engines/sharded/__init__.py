"""The engine for a script's own training loop whose model FSDP2 has sharded: no worker has the whole state.

Start reading at `engine`. Most uses of torch's private names are in `fsdp` and `torch_patches`.

A unit is a group of parameters that FSDP2 gathers together. Tensors are sharded along dimension 0, so a local shard is
a range of rows. A worker's flat shard has the bytes of all its local shards, one after another. In a stored state, a
placeholder (mark) stands for each sharded tensor, and a `ShardedLeaf` describes it. Partners are the workers of one
model-parallel group. A function that is called collective must be called by all workers that have the state.
"""
