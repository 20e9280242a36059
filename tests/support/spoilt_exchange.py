"""What jobs with groups import so that one exchange by NCCL leaves NaN, as an abort may; only `confirm` tells so.

It happens to rank 0, once the file that SPOILS_EXCHANGE names exists, which is then removed. If its name is
`counts`, an exchange of the routers' counts leaves large numbers instead, and nothing tells so.
"""

import os
from pathlib import Path
from unittest import mock

import torch

from elaswave.engines.pipeline import build
from elaswave.engines.pipeline.execution.group_exchange import MODEL_PARALLEL, shift_in_group


def spoilt_shift(member, meters, sends, receives) -> None:
    if wait := shift_in_group(member, meters, sends, receives):
        wait()
    order = Path(os.environ.get("SPOILS_EXCHANGE", "/"))
    backend = member.collective_backend
    if order.name == "counts":
        if member.rank == 0 and backend.is_on and receives[0][1].dtype is torch.int64 and order.is_file():
            order.unlink()
            receives[0][1].fill_(1 << 40)
        return
    targets = [tensor for _, tensor in receives if tensor.is_floating_point()]
    if member.rank == 0 and targets and backend.is_on and not backend.is_on_probation and order.is_file():
        order.unlink()
        for tensor in targets:
            tensor.fill_(torch.nan)
        group = backend.present(member.communicator.group(MODEL_PARALLEL), targets[0].device)
        group.confirm = mock.Mock(side_effect=RuntimeError("the group was aborted"))


build.shift_in_group = spoilt_shift
