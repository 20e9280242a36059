"""The dynamic communicator, our built-in transport: its groups can change their members while they communicate.

Begin with `dynamic`, which holds the connections. `group` has the collectives, and `process_group` offers them to
torch. `torch_group` has the same collectives over NCCL or gloo, and `guard` aborts NCCL after a failure.
"""
