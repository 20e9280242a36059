"""A job trains, and recovers from a failure, while nothing can be written to its run folder."""

from pathlib import Path

import pytest
from support.training import MiniJob, Starter, digests, history_of

SCRIPT = """
import os, pathlib, torch, elaswave as ew
from support.stalls import stall_writes

flag = pathlib.Path(__file__).with_name("stalls")
killed = flag.with_name("killed")
stall_writes(pathlib.Path(os.environ["ELASWAVE_RUN_FOLDER"]), flag)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters())
loader = torch.utils.data.DataLoader(torch.randn(12, 4))
with ew.join() as job:
    job.keep(model, optimizer)
    for epoch in range(4):
        for step in job.steps(loader, batches_per_step=4):
            if step.number == 3 and job.rank == 2 and not killed.exists():
                killed.touch()
                flag.touch()
                os.kill(os.getpid(), 9)
            for x in step:
                model(x).square().sum().backward()
            optimizer.step()
    flag.unlink(missing_ok=True)
"""


@pytest.mark.slow
def test_a_job_recovers_and_trains_while_its_run_folder_stalls(starter: Starter, tmp_path: Path):
    """The stall ends only after the last step."""
    (tmp_path / "script.py").write_text(SCRIPT)
    script = [str(tmp_path / "script.py")]
    expected = digests(history_of(starter, tmp_path / "alone", workers=1, script=script))
    with MiniJob(starter, tmp_path / "run", workers=3, script=script, replace=False) as job:
        assert digests(job.wait()) == expected
        assert sorted(job.statuses) == [-9, 0, 0]
