"""Optimizer steps on sharded parameters.

`local_steps` runs elementwise optimizers on local shards. `unsharded_steps` gathers each parameter for the others, such
as Muon and the `quantized` ones. `recheck` and `peer_shards` repeat a part of a step to find silent data corruption.
"""
