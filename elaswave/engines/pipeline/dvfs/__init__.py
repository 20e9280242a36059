"""Sets the clocks of devices for DVFS. Begin with `engines.pipeline.planner.dvfs`, which chooses them.

`governor` applies that choice on each worker, through one of the `backends`. `restorer` resets the clocks when a
process dies, and `throttle` slows a worker down to a simulated clock.
"""
