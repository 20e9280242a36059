"""Ctrl-C reaches a script's own `except KeyboardInterrupt`, after a whole step or behind the training."""

import re
import signal

import pytest
import torch
from support.torchrun_job import TrainJob

SCRIPT = """
import os, signal, sys, torch
import elaswave as ew

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job = ew.join(ew.load_config(None, ["--run.progress=false"]))
job.keep(model, optimizer)
if os.environ["LOCAL_RANK"] == "1":  # the agent tells its workers one after the other, and this one is never in time
    handle = job.member.client.handle
    job.member.client.handle = lambda message: type(message).__name__ == "LeaveSoon" or handle(message)
try:
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4)), batches_per_step=2, steps={steps}):
        for batch in step:
            model(batch).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step.number == 2:
            sys.stdout.write("in the training\\n")
    sys.stdout.write("behind the training\\n")
    signal.pause()
except {caught}:
    job.save("last.pt", [job.step, model.bias.item()])
    sys.stdout.write(f"interrupted: {{[job.step, model.bias.item()]}}\\n")
"""


@pytest.mark.parametrize(
    ("steps", "where", "caught"),
    [
        (10**9, "in the training", "KeyboardInterrupt"),
        pytest.param(3, "behind the training", "KeyboardInterrupt", marks=pytest.mark.slow),
        pytest.param(10**9, "in the training", "LookupError", marks=pytest.mark.slow),
    ],
)
def test_a_script_saves_its_model_at_ctrl_c(steps, where, caught, job: TrainJob):
    (job.folder / "train.py").write_text(SCRIPT.format(steps=steps, caught=caught))
    agent = job.torchrun(2, command=["train.py"])
    job.wait_output(agent, f"{where}\n{where}")
    agent.send_signal(signal.SIGINT)
    assert job.ended(agent) == 128 + signal.SIGINT, job.story()
    shown = job.output(agent)
    assert "Traceback" not in shown
    saved = [str(torch.load(job.folder / "last.pt"))] if caught == "KeyboardInterrupt" else []
    assert re.findall(r"interrupted: (.*)", shown) == 2 * saved, shown
    job.check_clean()
