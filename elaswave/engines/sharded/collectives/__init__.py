"""Collectives of a sharded model, which hide a worker's failure from the script. Start reading at `runner`.

`process_group` is the default process group that the script sees. It communicates through `backend_group`, and runs
asynchronous operations in a `side_stream`. `fsdp_collectives` replaces FSDP2's all-gather and reduce-scatter.
"""
