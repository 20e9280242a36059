"""The planner, which decides who computes which layers and micro-batches, in which order and at which clocks.

Pure functions of a view, a model's costs and measured times; `scheduler` makes the plan.
"""
