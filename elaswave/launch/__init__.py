"""How the processes of a job start and end.

`agent/` runs in torchrun's process, and `worker/` in those that it starts. The files here serve both, or are programs.
"""
