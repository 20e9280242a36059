"""Device and host memory of a sharded job.

`estimates` has the formulas. `startup_check` applies them before the first step, by the rules in `verdicts`.
`resharding_check` decides after a failure whether the larger shards fit. `mapped_loading` and `block_buffers` save
memory and allocations.
"""
