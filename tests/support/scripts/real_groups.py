"""Runs a script as torchrun does, on CPUs that Accelerate takes for GPUs: `real_groups.py FOLDER PORT N SCRIPT`."""

import os
import runpy
import sys

import accelerate
import torch
import transformers.trainer  # noqa: F401


def run(rank, folder, port, size, *command):
    os.chdir(folder)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=size, LOCAL_WORLD_SIZE=size)
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo", ACCELERATE_TORCH_DEVICE="cpu")
    torch.set_num_threads(1)
    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    barrier = torch.distributed.barrier
    torch.distributed.barrier = lambda *args, device_ids=None, **more: barrier(*args, **more)
    sys.argv = [*command]
    runpy.run_path(command[0], run_name="__main__")


if __name__ == "__main__":
    torch.multiprocessing.start_processes(run, tuple(sys.argv[1:]), nprocs=int(sys.argv[3]), start_method="fork")
