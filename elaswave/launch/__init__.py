"""How the processes of a job start and end: torchrun's agent, fork server, understudy, seal."""
