"""A failure may interrupt any exchange of a step on one survivor, while another one has completed it."""

import re

import pytest
from support import warm
from support.torchrun_job import TrainJob

EXCHANGES = 7  # at least, in a step with an evaluation
SCRIPT = f"""
import hashlib, os, signal, sys, torch
import elaswave as ew
from elaswave.communicator import small_collectives as agreements
from support.replaced import await_members

combine, counts = agreements.reduce_bytes, {{}}
targets = {{4 * number + 3: number + 1 for number in range({EXCHANGES})}}  # after a step, the exchange that is hit

def interrupted(group, *arguments):
    result = combine(group, *arguments)
    counts[job.step] = counts.get(job.step, 0) + 1
    if group.size == 3 and counts[job.step] == targets.get(job.step):
        if group.rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        while group.rank == 1:
            group.communicator.poll(1.0)  # raises PeerLost, as if the result had not arrived
    return result

agreements.reduce_bytes = interrupted
torch.manual_seed(0)
model, data, total = torch.nn.Linear(4, 1), torch.randn(60, 4), 0.0
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(data, 2), batches_per_step=3, steps=4 * {EXCHANGES} + 2):
        for batch in step:
            loss = model(batch).square().sum()
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        evaluation = job.share(torch.utils.data.DataLoader(data, 12))
        for batch in evaluation:
            evaluation.log(loss=model(batch).detach().sum())
        total += step["loss"] + evaluation["loss"]
        if step.number % 4 == 1 and "LOCAL_RANK" in os.environ:
            await_members(job, 3)
    sys.stdout.write(f"bits {{hashlib.sha256(model.weight.detach().numpy()).hexdigest()}} {{total}}\\n")
"""


@pytest.mark.slow
def test_survivors_come_together_again_with_the_bits_of_one_process(job: TrainJob):
    script = job.folder / "train.py"
    script.write_text(SCRIPT)
    (expected,) = re.findall("bits .*", warm.run([str(script)], timeout_s=100).stdout)
    no_back_off = ["--rdzv-conf=young_s=0"]
    agent = job.torchrun(3, options=no_back_off, command=["train.py"], environment={"ELASWAVE_SPARES": "1"})
    assert job.ended(agent) == 0, job.story()
    shown = job.output(agent)
    assert re.findall("bits .*", shown) == 3 * [expected], shown
    assert shown.count("died: SIGKILL") == EXCHANGES, shown
