"""Two loops, with one and with two batches for each of two workers; prints the most bytes of tensors in each step."""

import json
import sys
import weakref

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.state.numerics.audit import SumAudit


class ByteCounter(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self.alive = weakref.WeakSet()
        self.peak = 0

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        self.alive.update(leaf.untyped_storage() for leaf in tree_leaves([args, result]) if torch.is_tensor(leaf))
        self.peak = max(self.peak, sum(storage.nbytes() for storage in self.alive))
        return result


def note_audit(audit: SumAudit):
    audited.append(job.step + 1)
    return digests(audit)


digests = SumAudit.digests
SumAudit.digests = note_audit
audited = []
model = nn.ParameterList([torch.ones(1 << 20)])
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
settings = ["--elasticity.recheck=0.3", "--elasticity.script_state=off"]

with ew.join(ew.load_config(None, settings)) as job, ByteCounter() as counter:
    job.keep(model, optimizer)
    for batches_per_step in (2, 4):
        peaks = {}
        for step in job.steps(DataLoader(torch.linspace(1, 2, 64)), batches_per_step=batches_per_step, steps=10):
            counter.peak = 0
            for x in step:
                (model[0] * x).sin().sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            peaks[step.number] = counter.peak
        sys.stdout.write(json.dumps({"peaks": peaks, "audited": audited}) + "\n")
