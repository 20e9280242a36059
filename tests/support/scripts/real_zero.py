"""Runs a framework's script with real DeepSpeed in two CPU processes: `real_zero.py PORT SCRIPT ...`."""

import os
import runpy
import sys

import accelerate
import deepspeed  # noqa: F401
import torch


def run(rank, port, *command):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2", LOCAL_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=port, GLOO_SOCKET_IFNAME="lo", ACCELERATE_TORCH_DEVICE="cpu")
    # Accelerate shards only on GPUs, and DeepSpeed would compile a transport
    accelerate.PartialState._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_GPU)
    sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None
    barrier = torch.distributed.barrier
    torch.distributed.barrier = lambda *args, device_ids=None, **more: barrier(*args, **more)
    sys.argv = [*command]
    runpy.run_path(command[0], run_name="__main__")


if __name__ == "__main__":
    torch.multiprocessing.start_processes(run, tuple(sys.argv[1:]), nprocs=2, start_method="fork")
