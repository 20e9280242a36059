"""Keeps stock workers that torchrun forks from hanging at the end of their script."""

import torch.distributed as dist
from torch.distributed import distributed_c10d


def keep_process_groups():
    """Let every process group live until its process ends, also if the script destroys it.

    With `--run-path`, a script's variables are freed as soon as it returns. DDP's reducer then frees the gloo group,
    and holds the GIL while it joins that group's threads. One of them may need the GIL to free its last tensors.
    """
    groups = []
    destroy = dist.destroy_process_group

    def destroy_process_group(group=None):
        groups.extend(distributed_c10d._world.pg_map)
        destroy(group)

    dist.destroy_process_group = destroy_process_group
