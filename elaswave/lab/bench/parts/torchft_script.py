"""The processes of a torchft job: `replica FOLDER OPTIONS`, or `lighthouse FILE OPTIONS`, with the options as JSON.

This script runs in torchft's own environment, with Python 3.13, and imports nothing of ElasWave. It trains what
`workloads/handover.py` has written to the folder.
"""

__lazy_modules__ = ["torchft", "torchft.coordination"]  # with Python 3.15, tests load this script without torchft

import ctypes
import json
import os
import signal
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from datetime import timedelta
from http.server import ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import numpy as np
import torch
from torch import nn
from torch.distributed import TCPStore
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft.coordination import LighthouseServer, ManagerServer

MANAGER_TIMEOUT_S = 30
LOOPBACK = "127.0.0.1"
PR_SET_PDEATHSIG = 1


class Model(nn.Module):
    """The model in a folder, with its initial weights and its data; it maps a step's micro-batch to its mean loss."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        code: dict[str, Any] = {}
        exec(compile((folder / "model.py").read_text(), "model.py", "exec"), code)
        self._loss = code["loss"]
        stored = torch.load(folder / "model.pt")
        self.weights = nn.ParameterList(stored["parameters"])
        self.adamw = stored["adamw"]
        self._tensors = [SimpleNamespace(**of_layer) for of_layer in stored["tensors"]]
        self._masks = [(mask.flatten(1).numpy(), threshold) for mask, threshold in stored["masks"]]
        self._inputs, self._targets, self._keys = torch.load(folder / "batches.pt", mmap=True)
        self._philox = np.random.Philox(key=0)
        self._state = self._philox.state

    def forward(self, step: int, micro_batch: int) -> torch.Tensor:
        place = (step - 1) % len(self._inputs), micro_batch
        for (mask, threshold), keys in zip(self._masks, self._keys[place].tolist(), strict=True):
            for row, key in zip(mask, keys, strict=True):
                self._draw(row, key, threshold)
        return self._loss(self._tensors, self._inputs[place], self._targets[place])

    def _draw(self, row: np.ndarray, key: int, threshold: int) -> None:
        """Fill one sample's dropout mask from the stream of its key, in which each word has four values of 16 bits."""
        self._state["state"]["key"][0] = key
        self._philox.state = self._state
        np.less(self._philox.random_raw(-(-len(row) // 4)).view(np.uint16)[: len(row)], threshold, out=row)


def backward(parallel: Any, step: int, micro_batches: Sequence[int]) -> None:
    """Accumulate the mean gradient of this replica's micro-batches, and reduce it over replicas with the last one."""
    for micro_batch in micro_batches:
        with nullcontext() if micro_batch == micro_batches[-1] else parallel.no_sync():
            (parallel(step, micro_batch) / len(micro_batches)).backward()


def replica(folder: Path, options: Mapping[str, Any]) -> None:
    """Train as a torchft replica group of one worker, as `train_ddp.py` in https://github.com/meta-pytorch/torchft.

    Unlike there, gradients of several micro-batches are reduced once per step, as in the other contenders. Each
    committed step is appended to the file `events`, as an event of ElasWave.
    """
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # the bench ends a node by killing its torchrun
    if str(os.getppid()) != os.environ["ELASWAVE_PARENT_PID"]:
        sys.exit("torchrun has ended")
    torch.set_num_threads(options["threads"])
    plain = Model(folder)
    parts: dict[str, Any] = {}

    def load(values: Mapping[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(values[name])

    manager = Manager(
        pg=_on_loopback(ProcessGroupGloo(timeout=timedelta(milliseconds=options["timeout_ms"]))),
        min_replica_size=1,
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        replica_id=f"replica_{options['rank']}",
        timeout=timedelta(seconds=MANAGER_TIMEOUT_S),
        heartbeat_interval=timedelta(milliseconds=options["heartbeat_ms"]),
        hostname=LOOPBACK,
    )
    model = DistributedDataParallel(manager, plain)
    optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters(), **plain.adamw, fused=False))
    parts |= {"model": model, "optimizer": optimizer}
    event = {"kind": "step_committed", "rank": options["rank"], "pid": os.getpid()}
    with open(options["events"], "a", buffering=1) as events:
        while (before := manager.current_step()) < options["steps"]:
            begun = time.time()
            optimizer.zero_grad()
            backward(model, before + 1, options["micro_batches"])
            optimizer.step()
            if manager.current_step() > before and manager.is_participating():
                t = time.time()
                events.write(json.dumps({"t": t, **event, "step": manager.current_step(), "step_s": t - begun}) + "\n")


def _on_loopback(group: Any) -> Any:
    """Make the store of torchft's process group listen on loopback only, and so the servers of later managers.

    None of them asks for a password, or has an option for its address. These names are those of the release that the
    Makefile pins, and `patch` raises an error if another one lacks them. Returns the group.
    """
    listener = socket.create_server((LOOPBACK, 0))
    store = TCPStore(
        *listener.getsockname(), is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    patch.object(group, "_rendezvous_store", store).start()
    stand_ins = {
        "manager.ManagerServer": lambda **options: ManagerServer(**options | {"bind": f"{LOOPBACK}:0"}),
        "checkpointing.http_transport._IPv6HTTPServer": lambda _, handler: ThreadingHTTPServer((LOOPBACK, 0), handler),
        # Both tell others to find them by the host's name.
        "checkpointing.http_transport.socket": SimpleNamespace(gethostname=lambda: LOOPBACK),
        "process_group.socket": SimpleNamespace(gethostname=lambda: LOOPBACK),
    }
    for name, stand_in in stand_ins.items():
        patch(f"torchft.{name}", stand_in).start()
    return group


def lighthouse(path: Path, options: Mapping[str, Any]) -> None:
    """Run torchft's coordinator, the lighthouse, until killed, and write its address atomically to a file."""
    server = LighthouseServer(bind=f"{LOOPBACK}:0", min_replicas=1, **options)
    hidden = path.with_suffix(".part")
    # The address that the server tells has the host's name, at which it doesn't listen.
    hidden.write_text(f"http://{LOOPBACK}:{urlsplit(server.address()).port}")
    hidden.replace(path)
    signal.pause()


if __name__ == "__main__":
    {"replica": replica, "lighthouse": lighthouse}[sys.argv[1]](Path(sys.argv[2]), json.loads(sys.argv[3]))
