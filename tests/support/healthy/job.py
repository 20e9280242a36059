"""The work of `work.py` as a job."""

from torch.utils.data import DataLoader
from work import compute, data, finish_step, model, optimizer

import elaswave as ew

with ew.join() as job:
    job.keep(model, optimizer)
    for number, step in enumerate(job.steps(DataLoader(data), batches_per_step=3), 1):
        for (x,) in step:
            compute(model, x)
        finish_step(number, lambda: job.is_main)
