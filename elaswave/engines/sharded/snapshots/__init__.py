"""Per-step snapshots of the sharded state in host memory, with copies on other workers. Start reading at `commit`.

`split_state` takes the sharded tensors out of a state dict, `flat_shards` packs their local shards, and `snapshot`
describes the result. `copy_routes` chooses the workers that get copies, and `store` sends and holds them in
`host_buffers`. `resharding` computes which bytes each worker has. `frozen_weights` leaves out what files have.

On GPUs, `overlap` lets the next step begin while `async_copy` still copies the snapshot.
"""
