"""The few names of vLLM that TRL imports. Weights go through a socket instead of NCCL; TRL's client is the real one."""

import socket
import sys
from types import ModuleType, SimpleNamespace

import torch

__version__ = "0.34.0"
RequestOutput = object
SamplingParams = SimpleNamespace


def after_tensor():
    """Tests replace this, to let something happen while weights are sent."""


def _connect(info):
    with socket.create_server((info["master_address"], info["master_port"])) as listener:
        listener.settimeout(20)
        return SimpleNamespace(link=listener.accept()[0], group=SimpleNamespace(store=None))


def _broadcast(iterator, group, src, post_iter_func):
    for item in iterator:
        copy = post_iter_func(item).detach().contiguous().clone()  # FSDP2 can't free what numpy has seen
        group.link.sendall(copy.view(torch.uint8).numpy().tobytes())
        after_tensor()


for _name, _names in {
    "sampling_params": {"StructuredOutputsParams": object},
    "utils": {},
    "utils.network_utils": {"get_ip": lambda: "127.0.0.1", "get_open_port": None},
    "distributed": {},
    "distributed.weight_transfer": {},
    "distributed.weight_transfer.nccl_common": {"trainer_init": _connect},
    "distributed.weight_transfer.packed_tensor": {"packed_nccl_broadcast_producer": _broadcast},
}.items():
    sys.modules[f"vllm.{_name}"] = ModuleType(f"vllm.{_name}")
    vars(sys.modules[f"vllm.{_name}"]).update(_names)


def __getattr__(name):
    """TRL asks for `LLM` when it has imported its client, which refuses devices without NCCL."""
    if name != "LLM":
        raise AttributeError(name)
    client = sys.modules["trl.generation.vllm_client"].VLLMClient
    plain = client.init_communicator
    client.init_communicator = lambda self, device=0: plain(self, torch.device("cuda"))
    globals()["LLM"] = object
    return object
