"""torchrun's agent on a node, extended to replace single workers.

`local_agent` is what torchrun runs, and `local_workers` what it supervises; `fork_server` starts workers within
milliseconds.
"""
