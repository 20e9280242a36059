"""torchrun's agent on a node, extended to replace single workers.

torchrun runs the `local_agent`, which the `agent_factory` creates. Its `program` reads the `started_script` once, and
starts each `worker_process` through the `fork_server`. `local_workers` watches the `local_ranks`, and gives a rank
whose process has ended a new one, or one of the `spares`. If the script keeps its own processes,
`launch/restarts/agent/` starts all again.

`launch/worker/understudy` forks the next standby. `standby_room` decides whether a standby fits, `memory_guard` watches
its memory, and `base/host_memory` measures. `launch/mailbox` has what a worker tells its agent besides messages, and
`base/outages` keeps the agent from waiting for storage.
"""
