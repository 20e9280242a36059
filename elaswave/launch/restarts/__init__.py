"""Restarts: of one process, which `policy` decides, and of all, where a script keeps its processes.

In `worker/`, `safe_restarts` watches such a script's `steps` and `saves`, and posts them on the `board`.
`resumes` decides from them whether it has loaded its checkpoint.
In `agent/`, `restart_coordinator` starts all again, as `rounds` decides with its `peers`.

Such a script gets torchrun's variables, including `MASTER_ADDR` and `TORCHELASTIC_RESTART_COUNT`. Its new processes are
forked with its packages imported. Unlike under torchrun, a process that SIGSTOP has stopped counts as failed, and ranks
that hang are reported.
"""
