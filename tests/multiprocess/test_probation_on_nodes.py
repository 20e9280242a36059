"""All nodes of a job fall back together, and their processes form one process group."""

import pytest
from support.combinations import slow
from support.launch_job import ToyJob

from elaswave.launch.restarts.agent.restart_coordinator import AGAIN

SCRIPT = """
import os, sys, torch
from accelerate import Accelerator
is_elastic = Accelerator.__module__.startswith("elas")
def reach(place):
    if place in sys.argv and (is_elastic or "always" in sys.argv):
        raise KeyError("unforeseen")
accelerator = Accelerator(cpu=True)
reach("start")
torch.manual_seed(0)
rate = 0.1 + int(os.environ["NODE"]) * ("other-rates" in sys.argv)
model = torch.nn.Linear(4, 1)
loader = torch.utils.data.DataLoader(torch.ones(16, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), rate), loader)
for step, x in enumerate(loader, 1):
    reach(f"step-{step}")
    accelerator.backward(model(x).sum())
    optimizer.step()
print("trained:", is_elastic, accelerator.gather(torch.tensor([accelerator.process_index])).tolist())
accelerator.end_training()
"""


def run(job, habits, restarts=100):
    """The status and output of two nodes, which share no disk."""
    (job.folder / "script.py").write_text(SCRIPT)
    agents = []
    for node in "01":
        variables = {"ELASWAVE_FORK_SERVER": "1", "NODE": node, "ELASWAVE_RUNS": str(job.folder / f"runs-{node}")}
        command = ["script.py", *habits.split()]
        agents.append(job.torchrun(1, "2", command=command, environment=variables, restarts=restarts))
    return [(job.ended(agent, timeout_s=140), job.output(agent)) for agent in agents]


@pytest.mark.slow
@pytest.mark.draw(1, always=["step-2-3"])
@pytest.mark.parametrize(("habits", "restarts"), [("step-2", 3), ("start", 0), ("other-rates", 3)])
def test_what_fails_only_with_elaswave_runs_without_it(habits, restarts, job: ToyJob):
    for status, shown in run(job, habits, restarts):
        assert status == 0, job.outputs(3000)
        assert shown.count(AGAIN) == 1, job.outputs(3000)
        assert shown.count("trained: False [0, 1]") == 1, job.outputs(3000)


@pytest.mark.draw(1)
@pytest.mark.parametrize(("habits", "fallbacks"), [slow("step-3", 0), slow("step-1 always", 1)])
def test_a_later_error_or_one_of_the_script_ends_all_nodes(habits, fallbacks, job: ToyJob):
    for status, shown in run(job, habits):
        assert status == 1, job.outputs(3000)
        assert shown.count(AGAIN) == fallbacks, job.outputs(3000)
        assert "unforeseen" in shown, job.outputs(3000)


@pytest.mark.slow
def test_a_missing_node_is_no_reason_to_fall_back(job: ToyJob):
    (job.folder / "script.py").write_text(SCRIPT)
    variables = {"ELASWAVE_FORK_SERVER": "1", "NODE": "0"}
    agent = job.torchrun(
        1, "2", options=["--rdzv-conf=wait_for_workers_s=8"], command=["script.py"], environment=variables
    )
    assert job.ended(agent, timeout_s=140) == 1
    assert AGAIN not in job.output(agent)
