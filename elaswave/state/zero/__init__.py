"""Optimizer state that is sharded over workers (ZeRO), with snapshots on other workers, and its resharding.

Begin with `interleaved_layout`, which cuts the shards, or with `snapshots`, which lets them outlive their workers.
`optimizer` steps one shard, `remap` moves shards into another layout, and `snapshot_ring` places the snapshots.
`schema` tries an optimizer out, `wholes` finds the weights that it needs whole, and `combined` joins several.
"""
