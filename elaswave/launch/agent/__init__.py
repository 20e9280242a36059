"""torchrun's agent on a node, extended to replace single workers.

`local_agent` is what torchrun runs. It reads the `started_script` once, and starts each `worker_process` through the
`fork_server`. `local_workers` watches the `local_ranks`, and gives a rank whose process has ended a new one, or one of
the `spares`. If the script keeps its own processes, `launch/restarts/agent/` starts all again.
"""
