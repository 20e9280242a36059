"""The planner, which decides who computes which layers and micro-batches, in which order and at which clocks.

All of it is pure functions of a view, a model's costs and measured times, so every worker makes the same plan. Begin
with `plan`, which shows the result. `scheduler` makes it, from `microbatch_resharding` and `pipeline_resharding`.
`timetable` then orders each worker's passes, and `dvfs` chooses the clocks.
"""
