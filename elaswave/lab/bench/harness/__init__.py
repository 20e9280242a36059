"""What all benches use to start processes, to time them, and to report.

`result` is what a bench returns. `forked` runs a function on several ranks, `local_job` runs a whole job from a fork
server, and `jobs` runs one under torchrun. `round_robin` times several jobs under the same load.
"""
