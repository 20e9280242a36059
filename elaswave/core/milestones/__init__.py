"""Runs the command of `checkpoint.on_milestone` once for each milestone.

The job's oldest member starts a `runner` for one milestone at a time. That process belongs to the node's agent, so
the command outlives the worker. A `record` beside the checkpoints tells later workers and runs how far it has come.
A command is started again only if it was cut off with its node or its job.
"""
