"""What people see of a run: the terminal, the live page, metrics and the report. Begin with `state`.

`mttr` measures the time to recovery, and `throughput` the rate between two changes of workers or plan.
"""
