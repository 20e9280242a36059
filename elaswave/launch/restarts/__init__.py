"""Restarts: of one process, which `policy` decides, and of all, where a script keeps its processes.

In `worker/`, `safe_restarts` watches such a script's `steps` and `saves`, and posts them on the `board`.
`resumes` decides from them whether it has loaded its checkpoint.
In `agent/`, `round_runner` starts all again, as `rounds` decides with its `peers`.
"""
