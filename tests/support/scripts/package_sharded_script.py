"""A model of FSDP2 with what uses private names of torch: the meta device, mixed precision, clipping, checkpoints."""

import hashlib
import sys

import torch
import torch.distributed.checkpoint as dcp
from support.replaced import await_members
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

WORKERS = 3


def main():
    torch.manual_seed(0)
    x = torch.randn(128, 8)
    loader = DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), 4, shuffle=True)
    with ew.join() as job:
        assert job.mesh().device_type == "cpu"  # also with a torch that is built for CUDA
        with torch.device("meta"):
            model = nn.Sequential(nn.Linear(8, 17), nn.Tanh(), nn.Dropout(0.2), nn.Linear(17, 8), nn.Linear(8, 2))
        policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32, output_dtype=torch.float32)
        fully_shard(model[0], mp_policy=policy)
        fully_shard(model[3])
        fully_shard(model)
        model.to_empty(device=job.device)
        for parameter in model.parameters():
            nn.init.normal_(parameter, std=0.3)
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=4):
            for inputs, labels in step:
                loss = cross_entropy(model(inputs), labels)
                loss.backward()
                step.log(loss=loss)
            clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            if step.number > 3:
                await_members(job, WORKERS)
        dcp.save(model.state_dict(), checkpoint_id="saved")
        whole = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in whole.values()))
        sys.stdout.write(f"bits {digest.hexdigest()[:16]}\n")


main()
