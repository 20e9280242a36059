"""The engine for models made of layers: pipeline stages, and optimizer state that is sharded over the workers.

A recovery distributes the layers anew, and computes only what is missing of the interrupted step.

For an activation between GPUs, `exchange` chooses the transport, `planner/timetable` orders the transfers, and
`pipeline/device_messages` posts and checks them.
"""
